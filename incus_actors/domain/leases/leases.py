"""Who may run an instance: what the replicated rows say about leases, and the lengths of time that both sides count with.

Owns the nouns of docs/ha.md: an instance with a *current copy* is *bound*, since others can take it over; whoever owns it runs it
only while he can prove contact with a quorum. `holder.py` has the owner's half, `planner.py` the leader's. Must never
read a clock: nobody compares the times of two machines, only lengths.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field

from incus_actors.domain.instance_config import HIDDEN_PREFIX

SHARED: Final = "user.actors.shared"  #: of a pool: what is in it is the same on every member
MODE: Final = "user.actors.ha"  #: of an instance, a profile, or the server for all instances: one of these
OFF: Final = "off"
COPY: Final = "copy"  #: copies follow it, and people decide when one is used
AUTO: Final = "auto"  #: it is taken over when its member dies
COPIES: Final = "user.actors.ha.copies"  #: how many, in the same places
TARGETS: Final = "user.actors.ha.targets"  #: who may have them: members and @groups, with commas
FAILBACK: Final = "user.actors.ha.failback"  #: of an instance or a profile: "auto" brings it home when its server has been back for a while
#: What a list of instances shows of protection, for columns of `incus list`; never written down.
STATE: Final = "user.actors.ha.state"
LOSS: Final = "user.actors.ha.loss"
#: Of a volume that a dead server had written, and others went on without it: until when it is kept, whose it was ("web-1/data": attached), and since when it has
#: something that nobody else had.
LOST_UNTIL: Final = "user.actors.lost_until"
LOST_FROM: Final = "user.actors.lost_from"
LOST_SINCE: Final = "user.actors.lost_since"
#: That it is one, whatever the value: who may have volumes can't write that
LOST: Final = f"{HIDDEN_PREFIX}lost"
#: The id of that instance's project, if it has its volumes in "default"
LOST_IN: Final = f"{HIDDEN_PREFIX}lost_in"
LOST_FILES: Final = 1000  #: so many of its files are listed; who wants more looks into the volume

LEASE_MS: Final = 3000
RATE: Final = 1.01  #: two machines' clocks run equally fast within 1 % (docs/ha.md, assumption A1)
ACTING_MS: Final = 250  #: a guard freezes within this time behind a line
#: Questions for each length of a lease, as long as they are answered: what is left of it outlasts a cut of 2 s
ASKS: Final = 5


class Ownership(Struct, frozen=True):
    """An instance as the rows have it; without rows it has the default. `given`: its owner has not begun yet, and `came_from` is
    who had it before (0: nobody). `current`: who has a copy with which it may be taken over."""

    owner: int
    epoch: int = 0
    given: bool = False
    came_from: int = 0
    current: frozenset[int] = frozenset()

    @property
    def ran_on(self) -> int:
        """Who has run it last, by what is begun; 0 if nobody knows."""
        return self.came_from if self.given else self.owner


class LeaseRecord(Struct, frozen=True):
    """A member as the rows have it. `token`: of the daemon whose proposals count; `longest_ms`: no lease of it is longer; `lost`: the
    leader gives its instances away, for the `losses`-th time."""

    token: str = ""
    longest_ms: int = LEASE_MS
    lost: bool = False
    losses: int = 0


class LeaseState(Struct, frozen=True):
    """All rows at one index of the log. Instances that never had a copy are not in it."""

    instances: Mapping[int, Ownership] = field(default_factory=dict)
    members: Mapping[int, LeaseRecord] = field(default_factory=dict)

    def member(self, member_id: int) -> LeaseRecord:
        """Return what is known of a member."""
        return self.members.get(member_id) or LeaseRecord()


def waiting_ms(longest_ms: int) -> int:
    """Return for how long a leader waits behind a member's last question until none of its leases can be left."""
    return int(longest_ms * RATE) + 1 + ACTING_MS
