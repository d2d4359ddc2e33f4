"""What new instances are made of, and the configuration that they begin with.

Owns the keys that nobody gives: of images, and volatile ones. Called by create.py.
"""

from __future__ import annotations

import random
import uuid
from collections.abc import Mapping

from msgspec import Struct, field

from incus_actors.domain import instances as rules
from incus_actors.domain.instance_config import is_true
from incus_actors.drivers.idmap import default_idmap
from incus_actors.model.transaction import NOTHING, Transaction


class Origin(Struct, frozen=True):
    """What a new instance is made of, as its rows tell: `architecture` by number, the `fingerprint` of its image and what that
    says, and the `trigger` of the templates that its first start fills in. `volatile`: what is known better than made up.
    `used`: notes that its image was used, and is committed with its rows."""

    architecture: int
    fingerprint: str
    properties: Mapping[str, str] = field(default_factory=dict)
    trigger: str = "create"
    volatile: Mapping[str, str] = field(default_factory=dict)
    used: Transaction = NOTHING
    volume: tuple[str, Mapping[str, str]] = ("", {})  #: description and keys of its root volume


def first_config(
    given: Mapping[str, str],
    expanded: Mapping[str, str],
    origin: Origin,
    rng: random.Random,
    *,
    start: bool,
    maps_ids: bool,
) -> dict[str, str]:
    """Return the keys of a new instance: `given` are its own, `expanded` those and its profiles'."""
    idmap = None
    if maps_ids and not is_true(expanded.get("security.privileged")):
        idmap = rules.idmap_json(
            (uid, not uid, entry.host, entry.container, entry.size)
            for entry in default_idmap()
            for uid in (True, False)
            if entry.kind in ("both", "uid" if uid else "gid")
        )
    volatile = rules.first_volatile(
        fingerprint=origin.fingerprint,
        uuid=str(uuid.UUID(int=rng.getrandbits(128), version=4)),
        instance_id=str(uuid.UUID(int=rng.getrandbits(128), version=4)),
        idmap=idmap,
        trigger="" if start else origin.trigger,
    )
    properties = {f"image.{key}": value for key, value in origin.properties.items()}
    return {**properties, **volatile, **origin.volatile, **given}
