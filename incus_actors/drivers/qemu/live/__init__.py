"""Live migration: virtual machines that go to another member while they run (docs/virtual-machines.md)."""
