"""What an instance may know and say of itself through /dev/incus/sock.

Owns which keys are shown and the texts of Incus' guest API; called by rest/guests.py with the instance that the socket
belongs to. A guest is a stranger: it sees its own row only, and what it writes is one word. It may ask as often as it likes, so
no answer may read all that is written down for it.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping
from typing import Any, Final

from msgspec import Struct

from incus_actors import lazy
from incus_actors.actors.host import Host, source_of
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.errors import BadRequestError, ForbiddenError, NotFoundError
from incus_actors.model.config_values import is_true
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instances as transactions

with lazy.imports():
    from incus_actors.services.images.images import ImageService

READY: Final = "volatile.last_state.ready"
STATE_PAUSE_S = 1.0  #: a guest may change its state this often: each change is a write of the whole cluster
_SHOWN = ("user.", "cloud-init.")


class Known(Struct, frozen=True):
    """What a running instance may know of itself, as it was last told. `images`: it may ask for images."""

    id: int
    project: str
    name: str
    type: str
    config: Mapping[str, str]
    devices: Mapping[str, Mapping[str, str]]
    images: bool


def known(record: InstanceRecord) -> Known:
    """Return what an instance may know of itself."""
    config = {key: value for key, value in sorted(record.expanded_config.items()) if key.startswith(_SHOWN)}
    images = is_true(record.expanded_config.get("security.guestapi.images"))
    return Known(record.id, record.project, record.name, record.type, config, record.expanded_devices, images)


class GuestService:
    """`guest` is the one that asks."""

    def __init__(self, host: Host, images: ImageService) -> None:
        self._host = host
        self._images = images
        self._changing: dict[int, asyncio.Lock] = {}

    def _volatile(self, guest: Known) -> dict[str, str]:
        return queries.volatile(self._host.database(), guest.id)

    def about(self, guest: Known) -> dict[str, Any]:
        """Return what `GET /1.0` tells."""
        location = self._host.location()
        return {
            "state": "Ready" if is_true(self._volatile(guest).get(READY)) else "Started",
            "api_version": "1.0",
            "instance_type": guest.type,
            "location": socket.gethostname() if location == "none" else location,
        }

    async def set_state(self, guest: Known, state: str) -> None:
        """Note that the guest is "Ready", or only "Started". Raises BadRequestError for another word, ConflictError when it is no
        more here."""
        if state not in ("Ready", "Started"):
            raise BadRequestError(f'Invalid state "{state}"')
        async with self._changing.setdefault(guest.id, asyncio.Lock()):
            value = "true" if state == "Ready" else "false"
            if self._volatile(guest).get(READY, "false") == value:
                return
            await self._host.commit(transactions.set_keys(guest.id, self._host.member_id(), {READY: value}))
            if state == "Ready":
                source = source_of(guest.project, guest.name)
                self._host.lifecycle("instance-ready", source, project=guest.project, name=guest.name)
            await asyncio.sleep(STATE_PAUSE_S)

    def value(self, guest: Known, key: str) -> str:
        """Return one value. Raises ForbiddenError for what isn't the guest's to know, NotFoundError."""
        if not key.startswith(_SHOWN):
            raise ForbiddenError
        value = guest.config.get(key)
        if value is None:
            raise NotFoundError("not found")
        return value

    def devices(self, guest: Known) -> dict[str, dict[str, str]]:
        """Return its devices, with the names and addresses that its nics were given."""
        given = self._volatile(guest)
        found = {name: dict(device) for name, device in guest.devices.items()}
        for name, device in found.items():
            hwaddr = given.get(f"volatile.{name}.hwaddr")
            if device.get("type") == "nic" and hwaddr:
                device.setdefault("hwaddr", hwaddr)
        return found

    def meta_data(self, guest: Known) -> str:
        """Return what cloud-init reads: who this is, then `user.meta-data`."""
        own = guest.config.get("user.meta-data", "")
        identity = self._volatile(guest).get("volatile.cloud-init.instance-id", "")
        return f"#cloud-config\ninstance-id: {identity}\nlocal-hostname: {guest.name}\n{own}"

    async def image(self, guest: Known, fingerprint: str) -> ImageFiles:
        """Return the files of an image that everybody may have, if the guest may ask for images at all.

        Raises ForbiddenError, NotFoundError.
        """
        if not guest.images:
            raise ForbiddenError
        missing = NotFoundError(f'Image "{fingerprint}" not found')
        try:
            image = self._images.get(guest.project, fingerprint)
        except NotFoundError:
            raise missing from None
        files = self._images.files(image.fingerprint)
        if not (image.public or image.cached) or files is None:
            raise missing
        return files
