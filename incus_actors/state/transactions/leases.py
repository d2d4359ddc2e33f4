"""The transactions by which instances are bound to their owners, given to others, and begun there (docs/ha.md 3).

Owns their statements and guards; the lease and takeover actors propose them, the simulator runs these very ones. Each names all that
it relies on, because it may arrive late, twice, or behind the end of whoever proposed it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from incus_actors.domain.leases.leases import SHARED
from incus_actors.domain.leases.takeover import MAY_HAVE
from incus_actors.model.transaction import Guard, Statement, Transaction, Value
from incus_actors.state.transactions.instances import eligible_guard, here, is_root
from incus_actors.state.transactions.storage import LEFT_PREFIX

TOPIC: Final = "leases"
MINE: Final = "mine"  #: the conflict of an instance that has another owner, or that nobody has begun yet
TOKEN: Final = "token"  # noqa: S105  #: the conflict of a proposal of a daemon that is gone, or that gave up its earlier proposals
LOSSES: Final = "losses"  #: the conflict of a decision about a member that was back since

_STANDING = (
    "SELECT i.node_id, IFNULL(h.epoch, 0), IFNULL(h.phase, '') FROM instances i"
    " LEFT JOIN ha_instances h ON h.instance_id = i.id WHERE i.id = ?"
)
_ROOT = (
    f"{is_root()} AND v.name = (SELECT name FROM instances WHERE id = ?)"
    " AND v.project_id = (SELECT project_id FROM instances WHERE id = ?)"
)


def _stands(instance_id: int, owner: int, epoch: int, phase: str = "") -> Guard:
    return Guard(_STANDING, (instance_id,), ((owner, epoch, phase),), MINE)


def _token_is(member_id: int, token: str) -> Guard:
    sql = "SELECT IFNULL((SELECT token FROM ha_members WHERE node_id = ?), '')"
    return Guard(sql, (member_id,), ((token,),), TOKEN)


def may_have(member_id: int) -> Guard:
    """Return a guard (label "placement") that holds until a member's evacuation is over."""
    states = ", ".join(str(int(state)) for state in MAY_HAVE)
    return Guard(f"SELECT state IN ({states}) FROM nodes WHERE id = ?", (member_id,), ((1,),), "placement")


def _lost_is(member_id: int, *, lost: bool, losses: int) -> Guard:
    sql = "SELECT lost, losses FROM ha_members WHERE node_id = ?"
    return Guard(sql, (member_id,), ((int(lost), losses),), LOSSES)


# --- by the owner -------------------------------------------------------------------------------------------


def exchange_token(member_id: int, seen: str, new: str, longest_ms: int) -> Transaction:
    """Return the beginning of a daemon, or its giving up of all that it proposed before: nothing with the token `seen` counts any more.

    `longest_ms` is for a member that has no row yet. Conflict TOKEN when another token is there: this one may be old itself.
    """
    statement = Statement(
        "INSERT INTO ha_members (node_id, token, longest_ms) VALUES (?, ?, ?)"
        " ON CONFLICT (node_id) DO UPDATE SET token = excluded.token",
        (member_id, new, longest_ms),
    )
    return Transaction((statement,), (_token_is(member_id, seen),), (TOPIC,))


def allow(member_id: int, token: str, longest_ms: int) -> Transaction:
    """Return the new length that no lease of a member exceeds. Conflict TOKEN."""
    statement = Statement("UPDATE ha_members SET longest_ms = ? WHERE node_id = ?", (longest_ms, member_id))
    return Transaction((statement,), (_token_is(member_id, token),), (TOPIC,))


def make_current(
    instance_id: int, owner: int, epoch: int, token: str, target: int, now: str, placed: str | None = None
) -> Transaction:
    """Return the owner's promise that `target` has a current copy: the instance is bound. `placed`: the time in the copy's row when that was
    known; what has another place since is empty. None: a copy that needs no place. Conflicts MINE, TOKEN, "placement", "copy"."""
    statement = Statement(
        "INSERT INTO ha_copies (instance_id, node_id, state, since) VALUES (?, ?, 'current', ?)"
        " ON CONFLICT (instance_id, node_id) DO UPDATE SET state = 'current', since = excluded.since",
        (instance_id, target, now),
    )
    guards = [_stands(instance_id, owner, epoch), _token_is(owner, token), eligible_guard(target)]
    if placed is not None:
        sql = "SELECT since FROM ha_copies WHERE instance_id = ? AND node_id = ?"
        guards.append(Guard(sql, (instance_id, target), ((placed,),), "copy"))
    return Transaction((statement,), tuple(guards), (TOPIC,))


def keep(instance_id: int, owner: int, epoch: int, target: int, now: str) -> Transaction:
    """Return the end of that promise: the copy is kept, but nobody takes the instance over with it. Conflict MINE."""
    statement = Statement(
        "UPDATE ha_copies SET state = 'kept', since = ? WHERE instance_id = ? AND node_id = ? AND state = 'current'",
        (now, instance_id, target),
    )
    return Transaction((statement,), (_stands(instance_id, owner, epoch),), (TOPIC,))


def complete(instance_id: int, owner: int, epoch: int, target: int) -> Transaction:
    """Return that a first copy is whole, of an instance that nobody takes over by himself. Conflict MINE."""
    statement = Statement(
        "UPDATE ha_copies SET state = 'kept' WHERE instance_id = ? AND node_id = ? AND state = 'seeding'",
        (instance_id, target),
    )
    return Transaction((statement,), (_stands(instance_id, owner, epoch),), (TOPIC,))


def begin(instance_id: int, owner: int, epoch: int, base: str, now: str) -> Transaction:
    """Return the moment from which the new owner runs an instance, from the generation `base`; whoever had it before may let go of
    it, and is to have a copy. No copy is current any more. Conflict MINE."""
    return Transaction(
        (
            Statement(
                "INSERT INTO ha_copies (instance_id, node_id, state, since) SELECT instance_id, came_from, 'kept', ?"
                " FROM ha_instances WHERE instance_id = ? AND came_from IS NOT NULL ORDER BY id"
                " ON CONFLICT (instance_id, node_id) DO NOTHING",
                (now, instance_id),
            ),
            Statement(
                "UPDATE ha_instances SET phase = '', base = ?, came_from = NULL WHERE instance_id = ?",
                (base, instance_id),
            ),
            Statement("DELETE FROM ha_copies WHERE instance_id = ? AND node_id = ?", (instance_id, owner)),
            Statement(
                "UPDATE ha_copies SET state = 'kept', since = ? WHERE instance_id = ? AND state = 'current'",
                (now, instance_id),
            ),
        ),
        (_stands(instance_id, owner, epoch, "given"),),
        (TOPIC,),
    )


def give_volumes(volumes: Iterable[int], owner: int, target: int) -> Transaction:
    """Return that those of these custom volumes which are `owner`'s are `target`'s."""
    sql = "UPDATE storage_volumes SET node_id = ? WHERE node_id = ? AND id = ?"
    return Transaction(tuple(Statement(sql, (target, owner, one)) for one in volumes), topics=_MOVED)


# --- by the leader, in its term -----------------------------------------------------------------------------


def lose(member_id: int, losses: int, term: int) -> Transaction:
    """Return that the leader begins to give a member's instances away. Conflict LOSSES."""
    statement = Statement("UPDATE ha_members SET lost = 1 WHERE node_id = ?", (member_id,))
    return Transaction(
        (statement,), (_lost_is(member_id, lost=False, losses=losses),), (TOPIC, "members"), fence_term=term
    )


def take_back(member_id: int, losses: int, term: int) -> Transaction:
    """Return that a member is back: all decisions that name this count of losses, and are still on their way, fail. Conflict LOSSES."""
    guard = Guard("SELECT losses FROM ha_members WHERE node_id = ?", (member_id,), ((losses,),), LOSSES)
    statement = Statement("UPDATE ha_members SET lost = 0, losses = losses + 1 WHERE node_id = ?", (member_id,))
    return Transaction((statement,), (guard,), (TOPIC, "members"), fence_term=term)


def give_of_lost(
    instance_id: int, owner: int, target: int, epoch: int, losses: int, term: int, volumes: Sequence[int] = ()
) -> Transaction:
    """Return that an instance of a lost member goes to `target`, which has a current copy and its pool. `volumes`: ids of custom
    volumes that go with it. Conflicts MINE, LOSSES, "copy", "placement", "pool"; its root volume's name may be taken there (UNIQUE)."""
    guards = (
        _stands(instance_id, owner, epoch),
        _lost_is(owner, lost=True, losses=losses),
        _is_current(instance_id, target),
        eligible_guard(target),
        _has_pool(instance_id, owner, target),
    )
    statements = _give(instance_id, owner, target, epoch, volumes, came_from=owner)
    return Transaction((*statements, _origin(instance_id, owner)), guards, _MOVED, fence_term=term)


def give_again(
    instance_id: int, owner: int, target: int, epoch: int, term: int, volumes: Sequence[int] = ()
) -> Transaction:
    """Return that another member than `owner`, who has not begun, is to have an instance: one with a current copy, or the one that
    had it before. Conflicts MINE, "copy", "placement"."""
    copy = Guard(
        "SELECT (SELECT COUNT(*) FROM ha_copies WHERE instance_id = ? AND node_id = ? AND state = 'current')"
        " + (SELECT COUNT(*) FROM ha_instances WHERE instance_id = ? AND came_from = ?) > 0",
        (instance_id, target, instance_id, target),
        ((1,),),
        "copy",
    )
    guards = (_stands(instance_id, owner, epoch, "given"), copy, may_have(target))
    statements = _give(instance_id, owner, target, epoch, volumes, came_from=None)
    return Transaction(statements, guards, _MOVED, fence_term=term)


def give_by_hand(instance_id: int, owner: int, target: int, epoch: int, volumes: Sequence[int] = ()) -> Transaction:
    """Return that an instance goes to `target` because somebody says that its member is off. Nothing has frozen it there, so this is refused
    while others could still take it over by themselves, unless the leader has lost that member. Conflicts MINE, LOSSES, "placement", "pool"."""
    free = Guard(
        "SELECT (SELECT COUNT(*) FROM ha_copies WHERE instance_id = ? AND state = 'current') = 0"
        " OR IFNULL((SELECT lost FROM ha_members WHERE node_id = ?), 0) = 1",
        (instance_id, owner),
        ((1,),),
        LOSSES,
    )
    guards = (_stands(instance_id, owner, epoch), free, eligible_guard(target), _has_pool(instance_id, owner, target))
    statements = _give(instance_id, owner, target, epoch, volumes, came_from=owner)
    return Transaction((*statements, _origin(instance_id, owner)), guards, _MOVED)


def place_copy(instance_id: int, owner: int, target: int, term: int, now: str) -> Transaction:
    """Return that a member is to have a copy of an instance; it has none yet. Conflicts "moved", "placement", "copy"."""
    statement = Statement(
        "INSERT INTO ha_copies (instance_id, node_id, state, since) VALUES (?, ?, 'seeding', ?)",
        (instance_id, target, now),
    )
    none = Guard(
        "SELECT COUNT(*) FROM ha_copies WHERE instance_id = ? AND node_id = ?", (instance_id, target), ((0,),), "copy"
    )
    return Transaction(
        (statement,), (here(instance_id, owner), eligible_guard(target), none), (TOPIC,), fence_term=term
    )


def remove_copy(instance_id: int, owner: int, target: int, since: str, term: int) -> Transaction:
    """Return that a member needs to have a copy no more, and nobody takes the instance over with it. Conflicts "moved", "copy"."""
    key = (instance_id, target)
    unchanged = Guard("SELECT since FROM ha_copies WHERE instance_id = ? AND node_id = ?", key, ((since,),), "copy")
    statement = Statement("DELETE FROM ha_copies WHERE instance_id = ? AND node_id = ?", key)
    return Transaction((statement,), (here(instance_id, owner), unchanged), (TOPIC,), fence_term=term)


# --- by an owner who has stopped it -------------------------------------------------------------------------


def give_willingly(
    instance_id: int, owner: int, target: int, epoch: int, token: str, now: str, volumes: Sequence[int] = ()
) -> Transaction:
    """Return that the owner, who has stopped the instance, gives it to `target`, whose copy has everything; the owner's own volume is
    a current copy from now on. Conflicts MINE, TOKEN, "placement", "pool"."""
    copies = [
        Statement(
            "INSERT INTO ha_copies (instance_id, node_id, state, since) VALUES (?, ?, 'current', ?)"
            " ON CONFLICT (instance_id, node_id) DO UPDATE SET state = 'current', since = excluded.since",
            (instance_id, member_id, now),
        )
        for member_id in (owner, target)
    ]
    statements = _give(instance_id, owner, target, epoch, volumes, came_from=owner)
    return Transaction((*statements, *copies), _may_give(instance_id, owner, target, epoch, token), _MOVED)


def give_up(
    instance_id: int, owner: int, target: int, epoch: int, token: str, volumes: Sequence[int] = ()
) -> Transaction:
    """Return that the owner, who has killed the instance because its disk has failed, gives it to `target`, whose copy was current then: nothing
    was written since, however old it is by now. Conflicts MINE, TOKEN, "copy", "placement", "pool"."""
    whole = "SELECT COUNT(*) FROM ha_copies WHERE instance_id = ? AND node_id = ? AND state <> 'seeding'"
    guards = (
        *_may_give(instance_id, owner, target, epoch, token),
        Guard(whole, (instance_id, target), ((1,),), "copy"),
    )
    return Transaction(_give(instance_id, owner, target, epoch, volumes, came_from=owner), guards, _MOVED)


def _may_give(instance_id: int, owner: int, target: int, epoch: int, token: str) -> tuple[Guard, ...]:
    return (
        _stands(instance_id, owner, epoch),
        _token_is(owner, token),
        may_have(target),
        _has_pool(instance_id, owner, target),
    )


_MOVED: Final = (TOPIC, "instances", "volumes", "storage")


def _is_current(instance_id: int, target: int) -> Guard:
    sql = "SELECT state FROM ha_copies WHERE instance_id = ? AND node_id = ?"
    return Guard(sql, (instance_id, target), (("current",),), "copy")


def _has_pool(instance_id: int, owner: int, target: int) -> Guard:
    sql = (
        "SELECT COUNT(*) FROM storage_volumes v JOIN storage_pools_nodes s ON s.storage_pool_id = v.storage_pool_id"
        f" WHERE s.node_id = ? AND s.state = 1 AND v.node_id = ? AND {_ROOT}"
    )
    return Guard(sql, (target, owner, instance_id, instance_id), ((1,),), "pool")


def _give(
    instance_id: int, owner: int, target: int, epoch: int, volumes: Sequence[int], *, came_from: int | None
) -> tuple[Statement, ...]:
    key: tuple[Value, ...] = (target, owner)
    kept = "" if came_from is None else ", came_from = excluded.came_from"
    return (
        Statement(
            f"UPDATE storage_volumes AS v SET node_id = ? WHERE node_id = ? AND {_ROOT}", (*key, *(instance_id,) * 2)
        ),
        *give_volumes(volumes, owner, target).statements,
        Statement("UPDATE instances SET node_id = ? WHERE id = ?", (target, instance_id)),
        Statement(
            "INSERT INTO ha_instances (instance_id, epoch, phase, came_from) VALUES (?, ?, 'given', ?)"
            f" ON CONFLICT (instance_id) DO UPDATE SET epoch = excluded.epoch, phase = 'given'{kept}",
            (instance_id, epoch + 1, came_from),
        ),
    )


def _origin(instance_id: int, owner: int) -> Statement:
    """`incus cluster restore` of the old owner brings home what has this key."""
    return Statement(
        "INSERT INTO instances_config (instance_id, key, value)"
        " VALUES (?, 'volatile.evacuate.origin', (SELECT name FROM nodes WHERE id = ?))"
        " ON CONFLICT (instance_id, key) DO NOTHING",
        (instance_id, owner),
    )


def leave(instance_id: int, owner: int) -> tuple[Statement, ...]:
    """Return what goes with every other change of an instance's place: another epoch, if its owner binds any, and no copies. So
    nothing that he has proposed for it counts when it comes back."""
    return (
        Statement(
            "INSERT INTO ha_instances (instance_id, epoch) SELECT ?, 1 FROM ha_members WHERE node_id = ? ORDER BY id"
            " ON CONFLICT (instance_id) DO UPDATE SET epoch = epoch + 1",
            (instance_id, owner),
        ),
        Statement("DELETE FROM ha_copies WHERE instance_id = ?", (instance_id,)),
    )


# --- what nobody has any more -------------------------------------------------------------------------------


def leave_behind(instance_id: int, key: str, project: str, name: str) -> Transaction:
    """Return what goes with the end of an instance, or of its name, after it has changed hands: members that are lost, and the one that it came
    from, are to look whether they still have an earlier life of it. `key`: of its generations."""
    statement = Statement(
        "INSERT INTO storage_pools_config (storage_pool_id, node_id, key, value)"
        " SELECT v.storage_pool_id, s.node_id, ?, ? FROM instances i"
        " JOIN storage_volumes v ON v.node_id = i.node_id AND v.project_id = i.project_id AND v.name = i.name"
        " AND v.type IN (0, 3)"
        " JOIN storage_pools_nodes s ON s.storage_pool_id = v.storage_pool_id AND s.node_id <> i.node_id"
        " JOIN nodes n ON n.id = s.node_id"
        " WHERE i.id = ? AND (n.id IN (SELECT node_id FROM ha_members WHERE lost = 1) OR n.name IN"
        " (SELECT value FROM instances_config WHERE instance_id = i.id AND key = 'volatile.evacuate.origin'))"
        # Where all members have the very same files nothing is left
        " AND v.storage_pool_id NOT IN (SELECT storage_pool_id FROM storage_pools_config WHERE key = ?"
        " AND LOWER(value) IN ('true', '1', 'yes', 'on'))"
        " ORDER BY v.storage_pool_id, s.node_id ON CONFLICT DO NOTHING",
        (f"{LEFT_PREFIX}{key}", f"{project}/{name}", instance_id, SHARED),
    )
    return Transaction((statement,), topics=(TOPIC,))


def seen_to(pool_id: int, member_id: int, key: str) -> Transaction:
    """Return that a member has nothing of such an instance in a pool any more."""
    statement = Statement(
        "DELETE FROM storage_pools_config WHERE storage_pool_id = ? AND node_id = ? AND key = ?",
        (pool_id, member_id, f"{LEFT_PREFIX}{key}"),
    )
    return Transaction((statement,), topics=(TOPIC,))
