"""The first log and state of a cluster: its members, one pool that all of them have, and a default profile with a root disk there.

Owns these rows, in place of certificates, joins and the making of pools; used by world.py. Must never write what instances or leases have.
"""

from __future__ import annotations

import tempfile
from functools import cache
from pathlib import Path

from incus_actors.consensus.core.members.configuration import encode_configuration
from incus_actors.consensus.core.types import (
    GENESIS_CHAIN,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Member,
    chain_hash,
)
from incus_actors.daemon.state_setup import own_architecture
from incus_actors.model.api_extensions import API_EXTENSIONS
from incus_actors.model.features import SUPPORTED, encode_level
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.state.apply import Applier
from incus_actors.state.codec import encode_transaction
from incus_actors.state.schema import SCHEMA_VERSION, initial_rows, pending_migrations
from incus_actors.testing.cluster.disk import Log
from incus_actors.testing.simulation.daemons.machine import address_of

NOW = "2026-01-01T00:00:00Z"
CLUSTER_ID = bytes(range(16))


def _rows(members: int) -> Transaction:
    statements = [
        Statement("UPDATE nodes SET name = 'm1', address = '10.0.0.1:8443'"),
        Statement("INSERT OR REPLACE INTO counters (name, value) VALUES ('member_id', ?)", (members,)),
        Statement("INSERT INTO config (key, value) VALUES ('cluster.max_voters', ?)", (str(members | 1),)),
        Statement("INSERT INTO storage_pools (id, name, driver, state) VALUES (1, 'local', 'btrfs', 1)"),
        Statement("INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (1, 1, 'root', 2)"),
        Statement(
            "INSERT INTO profiles_devices_config (profile_device_id, key, value)"
            " VALUES (1, 'path', '/'), (1, 'pool', 'local')"
        ),
    ]
    node = "INSERT INTO nodes (id, name, address, schema, api_extensions, arch) VALUES (?, ?, ?, ?, ?, ?)"
    pool = "INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (1, ?, 1)"
    for member in range(1, members + 1):
        facts = (f"m{member}", f"10.0.0.{member}:8443", SCHEMA_VERSION, len(API_EXTENSIONS), own_architecture())
        statements += [Statement(node, (member, *facts))] if member > 1 else []
        statements.append(Statement(pool, (member,)))
    return Transaction(tuple(statements))


@cache
def first_state(members: int) -> tuple[list[Log], bytes]:
    """Return the log of each member, and the state file that all of them have. Raises ValueError if a transaction fails."""
    configuration = Configuration(tuple(Member(number, address_of(number)) for number in range(1, members + 1)))
    first = initial_rows(NOW, architecture=own_architecture(), api_extensions=len(API_EXTENSIONS))
    bodies = [
        (EntryKind.CONFIG, encode_configuration(configuration)),
        (EntryKind.FEATURE, encode_level(SUPPORTED)),
        *((EntryKind.SCHEMA, encode_transaction(one)) for one in pending_migrations(0, NOW)),
        *((EntryKind.SQL, encode_transaction(one)) for one in (first, _rows(members))),
    ]
    entries, chain = list[Entry](), GENESIS_CHAIN
    for index, (kind, body) in enumerate(bodies, 1):
        proposal_id = b"" if kind is EntryKind.CONFIG else b"\1" + index.to_bytes(15, "big")
        chain = chain_hash(chain, 1, kind, 1, proposal_id, body)
        entries.append(Entry(index, 1, kind, 1, proposal_id, body, chain))
    with tempfile.TemporaryDirectory() as directory:
        applier = Applier(Path(directory) / "state.db")
        failed = [outcome for _, outcome in applier.apply(entries).results if not outcome.applied]
        applier.close()
        if failed:
            raise ValueError(failed)
        state = applier.path.read_bytes()
    logs = [Log(one.id, CLUSTER_ID, Configuration(())) for one in configuration.old]
    for log in logs:
        log.hard, log.entries = HardState(1, 0), list(entries)
    return logs, state
