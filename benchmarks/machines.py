"""Benchmark of virtual machines: `python benchmarks/machines.py` (root)."""

from incus_actors.cli.testing.bench import machines

if __name__ == "__main__":
    machines()
