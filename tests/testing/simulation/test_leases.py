"""Members with instances under leases, in all kinds of trouble: no instance ever runs twice, and all run in the end.

`python -m incus_actors.testing.simulation.leases.runner 1 1000` runs more seeds, `… 1000000 1000` more of whole daemons.
"""

from __future__ import annotations

import pytest

from incus_actors.testing.simulation.daemons.nemesis import DAEMONS
from incus_actors.testing.simulation.leases.runner import run_seed, run_seeds
from incus_actors.testing.simulation.leases.world import GUARDLESS, RESTLESS, SLOW

CHAOS_MS = 6_000  #: half of what a run by hand has


@pytest.mark.parametrize("first", [1, 5, GUARDLESS, SLOW])
def test_everything_holds_while_instances_are_taken_over(first: int) -> None:
    found = [run_seed(seed) for seed in range(first, first + 4)]
    assert [one.violation for one in found if one.violation] == []
    assert sum(one.taken_over for one in found) > 3


@pytest.mark.alone
@pytest.mark.timeout(3600)  # nine minutes of a processor, but it gives way to all other tests
def test_everything_holds_in_many_seeds() -> None:
    seeds = [*range(DAEMONS, DAEMONS + 1000)]
    seeds += [first + number for first in (0, RESTLESS, GUARDLESS, SLOW) for number in range(50)]
    found = list(run_seeds(seeds, chaos_ms=CHAOS_MS))
    assert [one for one in found if one.violation] == []
    assert len(found) == len(seeds)
    assert sum(one.taken_over for one in found) > 100


@pytest.mark.parametrize("seed", [2998, 6540, DAEMONS + 286, DAEMONS + 1037, DAEMONS + 1430])
def test_seeds_that_have_found_something(seed: int) -> None:
    """Leases that became shorter and longer again within a moment; a guard that ended while its new daemon waited for a quorum; a first copy
    that broke off; an instance that arrived when the guard had just died."""
    assert run_seed(seed).violation == ""


def test_whole_daemons_do_the_same_at_the_same_moments_when_a_seed_is_run_again() -> None:
    first, again = (run_seed(DAEMONS + 20, chaos_ms=3_000) for _ in range(2))
    assert first == again
    assert first.digest
