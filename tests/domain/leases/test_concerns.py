"""What people are warned of when protection is worse than asked for: a table."""

from __future__ import annotations

import pytest

from incus_actors.domain.leases.concerns import (
    Concern,
    CopyView,
    Covered,
    Patience,
    columns,
    concerns,
    stays_down,
    worded,
)
from incus_actors.domain.leases.leases import COPY, LOSS, OFF, STATE

CURRENT, SEEDING = CopyView("m2", "current", 0.4), CopyView("m2", "seeding")
KEPT = CopyView("m2", "kept", 41.0)
TIED = 'Device "usb0" ties it to its member'
GUARD = {Concern.GUARD: "The guard doesn't answer"}


def one(*copies: CopyView, **more: object) -> Covered:
    return Covered("db", copies=copies, **more)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("instance", "kind", "reason"),
    [
        (one(CURRENT), None, ""),
        (one(mode=OFF), None, ""),
        (one(KEPT), Concern.BEHIND, "the copy on m2 is behind"),
        (one(CURRENT, wanted=2), Concern.BEHIND, "1 of 2 copies can be used"),
        (
            one(CopyView("m2", "kept", 41.0, "the disk is full")),
            Concern.BEHIND,
            "the copy on m2 can't follow: the disk is full",
        ),
        (
            one(CopyView("m2", "kept", 0.4, evacuated=True)),
            Concern.BEHIND,
            "m2 has a copy, and is evacuated: nothing goes there",
        ),
        (one(SEEDING), Concern.UNPROTECTED, "its first copy is on its way to m2"),
        (
            one(CopyView("m2", "seeding", None, "it can't be reached")),
            Concern.UNPROTECTED,
            "the copy on m2 can't follow: it can't be reached",
        ),
        (one(), Concern.UNPROTECTED, "no other member has a copy"),
        (one(tie=TIED), Concern.UNPROTECTED, TIED),
        (one(KEPT, unguarded=True), Concern.UNPROTECTED, "it has run since before it was to be protected: restart it"),
        (one(CURRENT, down=True), Concern.HELD, "it ran, is to run, and can't be started"),
        (
            one(CURRENT, frozen=True),
            Concern.FROZEN,
            "without contact with a majority of the database members nobody may run it",
        ),
        (one(CopyView("m2", "seeding", 0.4), mode=COPY), None, ""),  # nobody binds it: its age says that it is whole
        (one(KEPT, seldom="too seldom"), Concern.BEHIND, "too seldom"),
        (
            one(CopyView("m2", "seeding", 41.0), mode=COPY, seldom="too seldom"),
            Concern.BEHIND,
            "the copy on m2 is behind",
        ),
        (one(CopyView("m2", "seeding", 41.0), mode=COPY), Concern.BEHIND, "the copy on m2 is behind"),
        (one(CopyView("m2", "seeding", 41.0), mode=COPY, behind_s=60.0), None, ""),  # as was asked for
        (one(SEEDING, mode=COPY), Concern.UNPROTECTED, "its first copy is on its way to m2"),
    ],
)
def test_each_instance_has_its_worst_concern(instance, kind, reason):
    assert concerns([instance], 3, {}) == ({} if kind is None else {kind: {"db": reason}})


def test_what_its_member_lacks_counts_before_copies():
    assert concerns([one(CURRENT)], 3, GUARD) == {Concern.GUARD: {"db": "The guard doesn't answer"}}
    assert concerns([one(CopyView("m2", "seeding", 0.4), mode=COPY)], 3, GUARD) == {}
    assert concerns([one(KEPT)], 1, {}) == {Concern.UNPROTECTED: {"db": "needs 3 database members"}}
    assert concerns([one(CopyView("m2", "seeding", 0.4), mode=COPY)], 1, {}) == {}


def test_of_a_silent_member_everything_is_held_that_nobody_takes_over():
    told = concerns([one(CURRENT), Covered("old", copies=(KEPT,)), Covered("by-hand", COPY)], 3, {}, gone=True)
    assert told == {
        Concern.HELD: {
            "old": "its server is silent, and the copy on m2 is behind",
            "by-hand": (
                'its server is silent, and it only has copies: "incus-actors ha recover by-hand" begins it from one'
            ),
        }
    }


def test_the_status_gives_the_same_reasons():
    assert stays_down(one(KEPT), 3, {}) == "the copy on m2 is behind"
    assert stays_down(one(CURRENT), 3, {}) == "nobody who has a copy is left"
    assert stays_down(one(KEPT), 3, GUARD) == "The guard doesn't answer"
    assert stays_down(one(KEPT, mode=OFF), 3, {}) == "it is to have no copies any more"
    assert "ha recover db" in stays_down(one(SEEDING, mode=COPY), 3, {})
    assert '"incus-actors ha recover db --project web"' in stays_down(Covered("db (web)", mode=COPY), 3, {})
    assert stays_down(one(mode=COPY, tie=TIED), 3, {}) == TIED


def test_a_text_names_five_and_groups_them():
    assert worded({}) == ""
    assert worded({"b": "tied", "a": "behind", "c": "tied"}) == "a: behind; b, c: tied"
    assert worded({f"c{n}": "behind" for n in range(7)}) == "c0, c1, c2, c3, c4: behind; and 2 more"


def test_what_passes_by_itself_is_not_told():
    patience, found = Patience(), {Concern.UNPROTECTED: {"a": "tied"}}
    assert not any(patience.look(0, found).values())
    assert not any(patience.look(59, found).values())
    assert patience.look(60, found) == {**dict.fromkeys(Concern, ""), Concern.UNPROTECTED: "a: tied"}
    both = {Concern.UNPROTECTED: {"a": "tied", "b": "tied"}, Concern.FROZEN: {"c": "no quorum"}}
    told = patience.look(61, both)
    assert (told[Concern.UNPROTECTED], told[Concern.FROZEN]) == ("a: tied", "c: no quorum")
    assert not any(patience.look(62, {}).values())
    assert not any(patience.look(63, found).values()), "it begins anew"


@pytest.mark.parametrize(
    ("instance", "state", "loss"),
    [
        (one(CURRENT), "protected: m2", "0.4s"),
        (one(CURRENT, wanted=2), "protected: m2", "0.4s"),
        (one(CopyView("m2", "current")), "protected: m2", ""),  # its owner is gone, and had not said it
        (one(KEPT), "behind: the copy on m2 is behind", "41.0s"),
        (one(tie=TIED), f"unprotected: {TIED}", "all"),
        (one(CopyView("m2", "kept", 0.4), mode=COPY), "copied: m2", "0.4s"),
        (one(CURRENT, down=True), "held: it ran, is to run, and can't be started", "0.4s"),
    ],
)
def test_lists_have_columns_for_it(instance, state, loss):
    assert columns(instance, 3, {}) == {STATE: state, LOSS: loss}
    assert columns(Covered("db", OFF), 3, {}) == {}
