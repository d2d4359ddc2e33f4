"""The owner's half of leases: which instances of this member may run, and until when (docs/ha.md 2)."""
