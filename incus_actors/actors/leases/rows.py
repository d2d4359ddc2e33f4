"""The rows about leases, for those who look at them many times a second.

Owns one answer, and how proposals become transactions; asked by the keeper of leases and by the leader's takeovers. Must never say that rows are newer than they are.
"""

from __future__ import annotations

from incus_actors.actors.host import Host
from incus_actors.actors.instances.copies import Copies
from incus_actors.domain.leases.holder import Allow, ExchangeToken, Holder, Keep, MakeCurrent, Proposal
from incus_actors.domain.leases.leases import LeaseState
from incus_actors.model.transaction import Transaction
from incus_actors.state.queries import cluster, leases
from incus_actors.state.queries import instances as queries
from incus_actors.state.transactions import leases as transactions


class LeaseRows:
    """To be made anew when the member becomes another one: indexes of two logs say nothing to each other."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._known: tuple[LeaseState, int] | None = None

    def forget(self) -> None:
        """Something was applied. To be called before whoever proposed it hears of it: the status of consensus may lag behind."""
        self._known = None

    def read(self) -> tuple[LeaseState, int]:
        """Return what the rows say, and an index up to which everything is in it. They are read again only if something was applied."""
        applied = self._host.consensus().status().applied  # first: what is read then is at least as new
        if self._known is None or self._known[1] != applied:
            with self._host.database().snapshot() as snapshot:
                self._known = leases.state(snapshot), applied
        return self._known

    def show(self, holder: Holder) -> None:
        """Have an owner take them in. What has a line here and is no instance of his any more, though no row says who has taken it over, was
        deleted by others who had: it must not go on."""
        state, applied = self.read()
        holder.observe(state, applied)
        unknown = holder.lines.keys() - state.instances.keys()
        if unknown:
            with self._host.database().snapshot() as snapshot:
                if cluster.member_state(snapshot, holder.me) is not None:  # else it is we who have been removed
                    holder.leave(unknown.difference(queries.ids_on(snapshot, holder.me)))

    def transaction(self, proposal: Proposal, copies: Copies) -> Transaction:
        """Return what writes a proposal of the owner into the rows."""
        me, now = self._host.member_id(), self._host.now()
        match proposal:
            case ExchangeToken(seen, new, longest_ms):
                return transactions.exchange_token(me, seen, new, longest_ms)
            case Allow(token, longest_ms):
                return transactions.allow(me, token, longest_ms)
            case MakeCurrent(instance_id, epoch, target, token):
                placed = copies.placed(instance_id, target)
                return transactions.make_current(instance_id, me, epoch, token, target, now, placed)
            case Keep(instance_id, epoch, target):
                return transactions.keep(instance_id, me, epoch, target, now)
