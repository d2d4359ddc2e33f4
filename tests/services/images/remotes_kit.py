"""What an image server offers in these tests, and requests for it."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from instance_kit import Machine, ignore, split

from incus_actors.model.images import ImageSource, ImagesPost
from incus_actors.model.instances import InstanceSource, InstancesPost
from incus_actors.testing.images.image_server import ImageServer, Product, write_tree

ROOTFS = "/images/debian/12/amd64/default/20260101_0000/root.tar.xz"


def offer(root: Path, *, version: str = "20260101_00:00", content: bytes = b"x" * 300_000) -> str:
    """Put an image on the server; return its fingerprint."""
    metadata, rootfs = split(os.urandom(8) + content)
    files = root / version.replace(":", "")
    files.mkdir()
    (files / "metadata").write_bytes(metadata)
    (files / "rootfs").write_bytes(rootfs)
    aliases = ("debian/12", "debian/bookworm")
    product = Product(
        "debian:12:amd64:default", files / "metadata", {"root.tar.xz": files / "rootfs"}, aliases, version
    )
    write_tree(root / "tree", [product])
    return hashlib.sha256(metadata + rootfs).hexdigest()


def request(server: ImageServer, tls: tuple[Path, Path], alias: str = "debian/12") -> InstanceSource:
    """What the stock client sends for `launch images:debian/12`."""
    address = {"server": server.url, "protocol": "simplestreams", "mode": "pull", "certificate": tls[0].read_text()}
    return InstanceSource(type="image", alias=alias, **address)


async def launch(machine: Machine, name: str, source: InstanceSource, *, at: Machine | None = None) -> None:
    """As the REST handlers of the asked member and of the one with the instance do."""
    post = InstancesPost(name=name, source=source)
    await machine.instances.creator.sources.find("default", post)
    where = at or machine
    creator = where.instances.creator
    await creator.create(creator.check("default", post), ignore)


def copied(server: ImageServer, tls: tuple[Path, Path], name: str = "debian/12", **fields: object) -> ImagesPost:
    """What the stock client sends for `image copy images:debian/12 local:`."""
    source = ImageSource(
        type="image",
        mode="pull",
        server=server.url,
        protocol="simplestreams",
        fingerprint=name,
        certificate=tls[0].read_text(),
    )
    return ImagesPost(source=source, **fields)  # type: ignore[arg-type]
