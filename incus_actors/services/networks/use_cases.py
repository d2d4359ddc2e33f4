"""Everything about networks that the gateways reach.

Owns their construction; called by the composition root. Must never hold logic.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from incus_actors import lazy
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.api import Consensus
from incus_actors.identity import Identity
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.state.database import Database

with lazy.imports():
    from incus_actors.services.networks.acls import NetworkAcls
    from incus_actors.services.networks.changes import NetworkChanges
    from incus_actors.services.networks.forwards import NetworkForwards
    from incus_actors.services.networks.leases import NetworkLeases
    from incus_actors.services.networks.networks import NetworkService
    from incus_actors.services.networks.shares import NetworkShares


def build(
    *,
    consensus: Consensus,
    database: Database,
    identity: Identity,
    actors: ActorSystem,
    plans: Plans,
    online: Callable[[int], bool],
    rng: random.Random,
    lifecycle: Lifecycle,
) -> tuple[NetworkService, NetworkChanges, NetworkAcls, NetworkForwards, NetworkLeases]:
    """Return them. `online` tells whether a member was heard of lately; `rng` chooses free subnets."""
    networks = lazy.built(NetworkService, database=database, identity=identity)
    shares = lazy.built(
        NetworkShares,
        consensus=consensus,
        database=database,
        identity=identity,
        actors=actors,
        online=online,
    )
    changes = lazy.built(
        NetworkChanges,
        consensus=consensus,
        database=database,
        identity=identity,
        networks=networks,
        shares=shares,
        plans=plans,
        rng=rng,
        lifecycle=lifecycle,
    )
    acls = lazy.built(
        NetworkAcls, consensus=consensus, database=database, networks=networks, shares=shares, lifecycle=lifecycle
    )
    forwards = lazy.built(
        NetworkForwards,
        consensus=consensus,
        database=database,
        identity=identity,
        networks=networks,
        shares=shares,
        lifecycle=lifecycle,
    )
    leases = lazy.built(NetworkLeases, database=database, actors=actors, networks=networks, online=online)
    return networks, changes, acls, forwards, leases
