"""The database of a server that has been started once. Making the schema takes longer than most tests, so they get copies."""

from __future__ import annotations

from pathlib import Path

from consensus_kit import NoLane

from incus_actors.consensus.runtime import ConsensusRuntime
from incus_actors.consensus.storage.bootstrap import create_standalone
from incus_actors.model.transaction import Transaction

_made: dict[object, dict[str, bytes]] = {}


async def standalone(directory: Path, *transactions: Transaction, address: str = "", number: int = 1) -> None:
    """Make a database directory whose log has these transactions. Servers of another `number` are of another cluster."""
    key = (transactions, address, number)
    if key in _made:
        directory.mkdir(mode=0o700, parents=True)
        for name, content in _made[key].items():
            (directory / name).write_bytes(content)
        return
    create_standalone(directory, address=address)
    consensus = ConsensusRuntime(directory, NoLane, realtime=False)
    await consensus.start()
    try:
        for transaction in transactions:
            outcome = await consensus.propose(transaction)
            assert outcome.applied, outcome
    finally:
        await consensus.stop()
    _made[key] = {file.name: file.read_bytes() for file in directory.iterdir() if file.is_file()}
