"""Broken rules of copies, plans and leases in the daemon's own code, each with the scenario in which an invariant of the simulator sees it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest
from testing.simulation import test_daemon_scenarios as scenarios

from incus_actors.testing.cluster.safety import ViolationError

from .leases import Broken, broken
from .mutation import switched_on

COPIES = "incus_actors.actors.copies.holder:CopyHolder"
CHOICE = "incus_actors.domain.leases.takeover:"
GROUPS = "incus_actors.drivers.lxc.lease_groups:LeaseGroups"

dies = scenarios.test_44_somebody_dies_in_a_step_of_an_evacuation


def by(invariant: str, what: str, *edits: tuple[str, str, str]) -> Broken:
    return broken(invariant, what, 0, *edits)


SEEN_IN: list[tuple[Broken, Callable[[], None]]] = [
    (
        by("H-BASE", "any copy goes on", (f"{CHOICE}furthest", "if reached.get(member) == last]", "]")),
        scenarios.test_42_the_newer_copy_goes_on,
    ),
    (
        by("H-BASE", "a new owner begins with its oldest generation", (f"{COPIES}.take", "newest(of(", "min(of(")),
        partial(dies, "leader", "begun"),
    ),
    (
        by(
            "H-KEEP",
            "what diverged is removed",
            (f"{COPIES}._put_aside", "await generations.differs(volume.pool, known, volume)", "False"),
        ),
        scenarios.test_24_the_freezer_refuses,
    ),
    (
        by(
            "H-KEEP",
            "the old volume is touched before the other one has begun",
            (f"{COPIES}._left_over", "ownership is not None and ownership.given", "False"),
        ),
        partial(dies, "target", "given"),
    ),
    (
        by(
            "H-CHAIN",
            "a member keeps only its newest generation",
            ("incus_actors.domain.generations:Chain.kept_by", "has & self._wanted()", "has & {self.base_of(member)}"),
        ),
        scenarios.test_42_the_newer_copy_goes_on,
    ),
    (
        by(
            "H-BASE",
            "an evacuation ends before all have begun elsewhere",
            ("incus_actors.actors.cluster.evacuation_plans:EvacuationPlans._evacuate", "one.id in unbegun", "False"),
        ),
        scenarios.test_44_a_member_is_not_evacuated_before_all_have_begun_elsewhere,
    ),
    (
        by(
            "H-PLAN",
            "nobody goes on with a plan that was interrupted",
            ("incus_actors.actors.plans.actor:PlansActor._look", "and not known:", "and not known and not row.claim:"),
        ),
        partial(dies, "owner's daemon", "last"),
    ),
    (
        by("H-SAME", "a rehearsal takes all copies for equally new", (f"{CHOICE}rehearse", "ages or {}", "{}")),
        scenarios.test_42_the_newer_copy_goes_on,
    ),
    (
        by(
            "H-ONE",
            "what others run is thawed before it is killed",
            (f"{GROUPS}.kill", "await self._stand_still(group)", "cgroups.set_frozen(layout, group, False)"),
        ),
        scenarios.test_43_taken_over_and_back_ten_times,
    ),
    (
        by(
            "H-BEGIN",
            "a container is in the group that the guard freezes",
            (
                "incus_actors.drivers.lxc.host:LxcHost.group",
                "container_group(outer if leased else above, spec)",
                "outer",
            ),
        ),
        scenarios.test_25_the_root_of_a_container_thaws_its_own_group,
    ),
    (
        by(
            "H-BEGIN",
            "an ordinary read barrier is a proof of contact",
            (
                "incus_actors.consensus.runtime:ConsensusRuntime.prove_contact",
                "number = next(self._contact_numbers)",
                "return Proof(await self.read_barrier(), asked)",
            ),
        ),
        scenarios.test_39_a_stream_breaks_at_every_frame,
    ),
]


@pytest.mark.parametrize(("bug", "scenario"), SEEN_IN, ids=[f"{bug.rule}-{bug.what}" for bug, _ in SEEN_IN])
def test_a_broken_rule_is_seen(bug: Broken, scenario: Callable[[], None]) -> None:
    with switched_on(bug.mutant), pytest.raises(ViolationError, match=f"^{bug.rule}:"):
        scenario()
