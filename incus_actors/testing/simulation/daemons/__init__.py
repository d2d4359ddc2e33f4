"""Whole daemons in the simulator: their own actors and services, on virtual time and on machines in memory (docs/ha.md 8)."""
