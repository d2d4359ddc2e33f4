"""Each broken rule of leases leads to a violation in the simulator."""

from __future__ import annotations

import pytest

from incus_actors.testing.simulation.leases.runner import run_seed

from .leases import LEASES, Broken
from .mutation import switched_on


@pytest.mark.parametrize("bug", LEASES, ids=lambda bug: f"{bug.rule}-{bug.what}")
def test_a_broken_rule_is_seen(bug: Broken) -> None:
    with switched_on(bug.mutant):
        found = run_seed(bug.seed)
    assert found.violation.startswith("H-"), f"seed {bug.seed} does not notice that {bug.what}"
