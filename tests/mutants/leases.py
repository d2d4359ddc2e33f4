"""Broken rules of leases (docs/ha.md 2), each with a seed of the simulator that sees it."""

from __future__ import annotations

from dataclasses import dataclass

from .mutation import Edit, Mutant

HOLDER = "incus_actors.domain.leases.holder:Holder"
PLANNER = "incus_actors.domain.leases.planner:Planner"
ROWS = "incus_actors.state.transactions.leases:"
DAEMON = "incus_actors.testing.simulation.leases.owner:Daemon"
GUARD = "incus_actors.drivers.helpers.guard_lines:Lines"


@dataclass(frozen=True)
class Broken:
    """`seed`: of a run in which it leads to a violation; 0: a test of its own sees it (test_copies.py)."""

    rule: str
    what: str
    seed: int
    edits: tuple[Edit, ...]

    @property
    def mutant(self) -> Mutant:
        """For `switched_on`."""
        return Mutant(self.what, self.rule, self.what, (), self.edits)


def broken(rule: str, what: str, seed: int, *edits: tuple[str, str, str]) -> Broken:
    """Make one from plain texts."""
    return Broken(rule, what, seed, tuple(Edit(*edit) for edit in edits))


LEASES = (
    broken(
        "L1",
        "the guard looks only at the clock that stands still while the machine sleeps",
        44,
        (f"{GUARD}.due", "raw_ns >= line[0] or boot_ns >= line[1]", "raw_ns >= line[0]"),
    ),
    broken(
        "L3",
        "the leader answers without asking a quorum",
        8,
        ("contact.Contacts.confirmed", "if asked_in > sequence:", "if False:"),
    ),
    broken(
        "L4",
        "a proof counts from its answer",
        3,
        (
            f"{DAEMON}.ask",
            "self.holder.proven, ticket, end.index, asked)",
            "self.holder.proven, ticket, end.index, self.box.moment())",
        ),
    ),
    broken(
        "L4",
        "a proof counts from the newest question",
        16,
        (f"{DAEMON}.ask", "world.requests += 1", "world.requests += 1\n    self.newest = asked"),
        (f"{DAEMON}.ask", "end.index, asked)", "end.index, self.newest)"),
    ),
    broken(
        "L4",
        "a proof counts before its index is applied",
        4,
        (f"{HOLDER}.observe", "if proof[1] <= applied]", "if proof]"),
    ),
    broken(
        "L5",
        "a copy is made current before the guard has a line",
        1,
        (f"{HOLDER}._about", "if line is None or not line.is_ahead_of(now):", "if False:"),
    ),
    broken(
        "L6",
        "a line ends when the end of a promise is proposed, not when it is applied",
        1,
        (
            f"{HOLDER}.is_bound",
            "if ownership is not None and ownership.current:",
            "if ownership is not None and not all(self._stale(instance_id, t) for t in ownership.current):",
        ),
    ),
    broken(
        "L6",
        "the restart of an instance makes one forget what was promised for it",
        1027,
        (
            f"{HOLDER}.ended",
            "self._binding.discard(instance_id)",
            "self._promised = {k: v for k, v in self._promised.items() if k[0] != instance_id}",
        ),
    ),
    broken(
        "L7",
        "a daemon believes its own rows before it has asked anybody",
        118,
        (f"{HOLDER}.admit", "if not self.certain:", "if False:"),
    ),
    broken(
        "L7",
        "a daemon waits for contact before it sees whether anybody guards what runs here",
        100_002,
        (f"{DAEMON}.__init__", "if box.deaf:", "if False:"),
    ),
    broken(
        "L8",
        "the leader waits for the shortest leases there are",
        12,
        (f"{PLANNER}._about", "wait_ms = waiting_ms(known.longest_ms)", "wait_ms = waiting_ms(500)"),
    ),
    broken(
        "L8",
        "a question that left before longer leases were allowed is good for one",
        12,
        (f"{HOLDER}._line", "*self._lengths[ticket.length :]", "self._lengths[-1]"),
    ),
    broken(
        "L9",
        "only the first question of a member is noted",
        1,
        (
            "contact.Contacts.ask",
            "self.asked_ms[member] = self.node.now",
            "self.asked_ms.setdefault(member, self.node.now)",
        ),
    ),
    broken(
        "L9",
        "a question is noted when it is answered",
        2,
        ("contact.Contacts.ask", "self.asked_ms[member] = self.node.now", "pass"),
        ("contact.Contacts._grant", "node = self.node", "node = self.node\n    self.asked_ms[member] = node.now"),
    ),
    broken(
        "L10",
        "a new leader doesn't wait",
        16,
        (
            "contact.Contacts.bar",
            "left = max(asked, self.leadership.since_ms) + event.wait_ms",
            "left = self.asked_ms.get(event.member, -(1 << 40)) + event.wait_ms",
        ),
        (f"{PLANNER}._about", "now_ms < self._seen_ms.setdefault(member, now_ms) + wait_ms", "False"),
    ),
    broken(
        "L10",
        "the leader waits a tenth too short",
        2,
        (
            "incus_actors.domain.leases.leases:waiting_ms",
            "int(longest_ms * RATE) + 1 + ACTING_MS",
            "int(longest_ms * 0.9)",
        ),
    ),
    broken(
        "L11",
        "barred members get proofs",
        1,
        ("contact.Contacts.ask", "if member in self.barred:", "if False:"),
        ("contact.Contacts.confirmed", "elif member not in self.barred:", "else:"),
    ),
    broken(
        "L11",
        "who is back is barred no more before that is applied",
        1,
        (f"{PLANNER}._about", "if known.losses > barred.losses:", "if asked is not None and asked.again:"),
    ),
    broken(
        "L13",
        "a new owner runs an instance before it has begun",
        1,
        (f"{HOLDER}.admit", "ownership.owner != self.me or ownership.given", "ownership.owner != self.me"),
        (f"{DAEMON}._look_after", "if ownership.given:", "if ownership.given and self._start(instance, ownership):"),
        (f"{HOLDER}._too_old", "in current | promised)", "in (current | promised) - {self.me})"),
    ),
    broken(
        "L14",
        "a container runs from its birth until somebody freezes it",
        130,
        (
            "incus_actors.testing.simulation.leases.box:Box.executes",
            "self.guard.frozen.get(str(instance)) is False",
            "not self.guard.frozen.get(str(instance))",
        ),
    ),
    broken(
        "L15",
        "an instance that comes back goes on as it was before others had it",
        200_082,
        (f"{HOLDER}.observe", "self._left |= {", "self._left = {"),
        (f"{DAEMON}._look_after", "instance not in self.ending and ", ""),
    ),
    broken(
        "L2",
        "a guard that hangs is not noticed while there is nothing to tell it",
        100_006,
        (f"{DAEMON}.tick", "elif box.deaf and not self.telling and holder.certain:", "elif False:"),
    ),
    broken(
        "L16",
        "a line is renewed although the copy that others would go on with is too old",
        4,
        (f"{HOLDER}._too_old", "return any(", "return False and any("),
    ),
)
