"""A member that scripts can connect to: the real door, the real handlers, instances in a dictionary."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import ModuleType

import zmq
from gateway_kit import free_port
from instance_kit import Api, Machine, served
from zmq.utils import z85

from incus_actors.client.keys import Key
from incus_actors.gateway.access import Access, TrustedCertificate, read_trusted_certificates
from incus_actors.gateway.hooks import Hooks
from incus_actors.gateway.journal import Journal
from incus_actors.model.caller import Caller
from incus_actors.rest.calls import Calls
from incus_actors.scripting.claims import Claims
from incus_actors.scripting.door import Door
from incus_actors.scripting.house import House
from incus_actors.security import script_keys
from incus_actors.state.queries.projects import meanings

SECRET = bytes(range(32))  #: of all members


def new_key() -> tuple[Key, str]:
    """Return a script's key, and the certificate for the trust store."""
    public, secret = zmq.curve_keypair()
    key = Key(z85.decode(secret), script_keys.public_key(SECRET))
    return key, script_keys.make_certificate_for("script", z85.decode(public))


class Scripted:
    """`address` is what `connect` takes; `alive` are the daemons that may still be at something."""

    def __init__(self, machine: Machine, api: Api, access: Access) -> None:
        self.machine, self.api, self.access = machine, api, access
        self.address = f"ipc://{machine.server.directory}/scripting.socket"
        self.trusted: list[TrustedCertificate] = []
        self.door: Door

    async def listen(self) -> str:
        """Let the network in; return where."""
        await self.door.listen(f"127.0.0.1:{free_port()}", SECRET)
        return self.door.endpoint

    async def trust(self, projects: list[str] | None = None) -> str:
        """Return a key that is in the trust store."""
        key, certificate = new_key()
        sql = (
            "INSERT INTO certificates (fingerprint, type, name, certificate, restricted) VALUES (?, 1, 'script', ?, ?)"
        )
        await self.machine.execute(sql, key.secret.hex(), certificate, int(projects is not None), topic="certificates")
        for project in projects or ():
            await self.machine.execute(
                "INSERT INTO certificates_projects (certificate_id, project_id) VALUES"
                " ((SELECT id FROM certificates WHERE fingerprint = ?), (SELECT id FROM projects WHERE name = ?))",
                key.secret.hex(),
                project,
                topic="certificates",
            )
        self.look_again()
        return key.text

    def look_again(self) -> None:
        """As the daemon does when the trust store has changed."""
        self.access.refresh()
        self.door.look_again(meanings(self.machine.database))


@asynccontextmanager
async def scripted(
    machine: Machine,
    *more: ModuleType,
    bookmark_s: float = 0.05,
    daemon: str = "one",
    alive: frozenset[str] = frozenset(),
) -> AsyncIterator[Scripted]:
    """Open the door of a machine. `alive`: other daemons that may still be at something; `more`: modules of routes, besides those of `served`."""
    consensus = machine.server.consensus
    access = Access(lambda: read_trusted_certificates(machine.database))
    access.refresh()
    async with served(machine, *more) as api:
        changes = Journal(
            machine.database, begin=consensus.note_changes, catch_up=consensus.read_barrier, bookmark_s=bookmark_s
        )
        unsubscribe = consensus.subscribe_changes(changes.add)
        hooks = api.gateway.hooks = Hooks(machine.server.actors, dict)
        claims = Claims(consensus, machine.database, daemon=daemon, is_alive=alive.__contains__)
        found = Scripted(machine, api, access)
        found.door = door = Door(
            House(Calls(api.app), changes, claims, hooks),
            user_caller=lambda uid: Caller("unix", f"uid {uid}", "@", trusted=True),
            location=lambda: machine.server.identity.location,
            access=access,
            daemon=daemon,
        )
        directory: Path = machine.server.directory
        door.open(directory, directory / "unix.socket")
        try:
            yield found
        finally:
            unsubscribe()
            await door.close()
