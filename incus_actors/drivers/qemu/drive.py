"""The CD-ROM that a virtual machine finds its agent on, and what the agent is to do first.

Owns the directory `drive` beside the instance and the image made of it. Called by drivers/qemu/driver.py before each start.
Stock images copy its files and start the agent; everything in it is readable for the machine, so nothing in it may open more
than this very machine.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Final

from incus_actors.drivers import commands
from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.qemu.companions import mounts
from incus_actors.drivers.qemu.disks import cloud_drive, needs_cloud_drive
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.templates import PendingFile, pending_files
from incus_actors.security.certificates import make_certificate

#: The unchanged program of Incus, from its packages: Debian's, and those of Zabbly.
AGENTS: Final = (
    "/usr/libexec/incus/incus-agent",
    "/usr/lib/incus/incus-agent",
    "/opt/incus/agent/incus-agent.linux.x86_64",
)


def agent_program() -> Path | None:
    """Return the program that runs in machines, None if this host has none."""
    return next((Path(path) for path in AGENTS if Path(path).is_file()), None)


def keys_directory(spec: InstanceSpec) -> Path:
    """Return where both ends of the talk with a machine's agent have their keys."""
    return spec.instance_dir / "keys"


async def build(spec: InstanceSpec) -> tuple[Path, list[str]]:
    """Return the image for the next start of a machine, and a line for each template that is left out. Raises DriverError."""
    image = spec.instance_dir / "agent.iso"
    files, skipped = await pending_files(spec)
    directory = await on_pool(_gather, spec, files)
    image.unlink(missing_ok=True)
    program = agent_program()
    places = [f"incus-agent={program}"] if program is not None else []
    places += [f"{path.relative_to(directory)}={path}" for path in sorted(directory.rglob("*")) if path.is_file()]
    command = ("xorriso", "-as", "mkisofs", "-quiet", "-R", "-V", "incus-agent", "-o", str(image), "-graft-points")
    await commands.run(*command, *places)
    image.chmod(0o600)
    if needs_cloud_drive(spec):
        await _cloud_init(spec)
    return image, skipped


async def _cloud_init(spec: InstanceSpec) -> None:
    """Make the CD-ROM on which cloud-init looks for its orders ("NoCloud")."""
    directory, image = spec.instance_dir / "cloud-init", cloud_drive(spec)
    directory.mkdir(mode=0o700, exist_ok=True)
    image.unlink(missing_ok=True)
    for name, text in cloud_files(spec).items():
        (directory / name).write_text(text)
    places = [f"{name}={directory / name}" for name in cloud_files(spec)]
    command = ("xorriso", "-as", "mkisofs", "-quiet", "-R", "-J", "-V", "cidata", "-o", str(image), "-graft-points")
    await commands.run(*command, *places)
    image.chmod(0o600)


def cloud_files(spec: InstanceSpec) -> dict[str, str]:
    """Return what cloud-init of a machine is told, by the names of its files."""
    identity = spec.config.get("volatile.cloud-init.instance-id") or spec.config.get("volatile.uuid") or spec.name
    found = {"meta-data": f"instance-id: {identity}\nlocal-hostname: {spec.name}\n"}
    for name in ("user-data", "vendor-data"):
        found[name] = spec.config.get(f"cloud-init.{name}") or spec.config.get(f"user.{name}") or "#cloud-config\n{}\n"
    network = spec.config.get("cloud-init.network-config") or spec.config.get("user.network-config")
    return found | ({"network-config": network} if network else {})


def _gather(spec: InstanceSpec, pending: list[PendingFile]) -> Path:
    directory, keys = spec.instance_dir / "drive", keys_directory(spec)
    shutil.rmtree(directory, ignore_errors=True)
    files = directory / "files"
    files.mkdir(mode=0o700, parents=True)
    make_keys(keys)
    for name in ("server.crt", "agent.crt", "agent.key"):
        shutil.copyfile(keys / name, directory / name)
    (directory / "agent-mounts.json").write_text(json.dumps(mounts(spec)))
    lines = []
    for number, file in enumerate(sorted(pending, key=lambda one: one.path)):
        (files / f"{number}.tpl.out").write_text(file.text)
        lines.append(f"  {_quoted(file.path)}: {{template: {number}.tpl}}\n")
    (files / "metadata.yaml").write_text(f"templates:\n{''.join(lines)}" if lines else "templates: {}\n")
    return directory


def _quoted(path: str) -> str:
    """Return a text as YAML's double quotes hold it."""
    return '"' + "".join(c if c.isprintable() and c not in '"\\' else f"\\U{ord(c):08x}" for c in path) + '"'


def make_keys(keys: Path) -> None:
    """Make a pair for each end, once in the life of an instance here; each trusts nobody but the other."""
    if (keys / "complete").exists():
        return
    keys.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name in ("server", "agent"):
        certificate, key = make_certificate(name, small=True)
        (keys / f"{name}.crt").write_text(certificate)
        (keys / f"{name}.key").write_text(key)
        (keys / f"{name}.key").chmod(0o600)
    (keys / "complete").touch()
