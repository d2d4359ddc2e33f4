"""The closed loops of consensus.py beside those of another checkout: two clusters at once, measured in short turns.

Run `python benchmarks/consensus_beside.py CHECKOUT [--turns 15]`; that one needs its `.venv`. A machine's speed changes from one minute
to the next by more than two releases differ.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
from pathlib import Path

from consensus import Process, make_cluster, processes

TURN_S = 0.2


def compare(where: str, pair: tuple[Process, Process], turns: int) -> None:
    """Print a row for each closed loop: what the other and this checkout do in a second, and the median of the turns' ratios."""
    for what, clients in itertools.product(("write", "read"), (1, 8, 64)):
        rates: tuple[list[int], list[int]] = ([], [])
        for turn in range(turns):
            for side in (turn % 2, 1 - turn % 2):
                answer = pair[side].ask("measure", what=what, clients=clients, seconds=TURN_S)
                rates[side].append(answer["per_second"])
        other, this = (statistics.median(side) for side in rates)
        ratio = statistics.median(ours / theirs for theirs, ours in zip(*rates, strict=True))
        print(f"| {where} | {what} | {clients} | {other:.0f} | {this:.0f} | {ratio:.2f} |", flush=True)


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--turns", type=int, default=15)
    given = parser.parse_args()
    program = (str(given.checkout / ".venv/bin/python"), str(given.checkout / "benchmarks/consensus.py"))
    print("| where | what | clients | the other [1/s] | this [1/s] | ratio |\n" + "| --- " * 6 + "|")
    with processes(program) as theirs, processes() as ours:
        compare("one member", (theirs[0], ours[0]), given.turns)
        make_cluster(theirs)
        make_cluster(ours)
        compare("leader of three", (theirs[0], ours[0]), given.turns)
        compare("follower of three", (theirs[1], ours[1]), given.turns)


if __name__ == "__main__":
    main()
