"""What a virtual machine has in its memory is written to a file of its volume, and read from there.

Owns `qemu.state`, which QEMU writes as a snapshot inside of an otherwise empty disk, and `qemu.state.json` beside it, which comes last and
goes first. Called by drivers/qemu/holding.py. They fit the disk of that one moment: they must be gone before the machine writes again.
They may have come with a backup from a stranger: QEMU, who reads the first, is confined, and in the other are only places and keys.
"""

from __future__ import annotations

import contextlib
import os
import stat
import struct
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from incus_actors import lazy
from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.processes import memory_total_bytes
from incus_actors.drivers.qemu.layout import Layout, layout_of
from incus_actors.drivers.qemu.monitor import ask
from incus_actors.drivers.qemu.tree import read
from incus_actors.drivers.storage.pool_threads import on_pool, open_on_pool
from incus_actors.errors import BadRequestError
from incus_actors.security.certificates import written_anew

with lazy.imports():
    from incus_actors.drivers.qemu.domain import memory_mib
    from incus_actors.drivers.qemu.hotplug import lagging_disks

if TYPE_CHECKING:
    from incus_actors.drivers.qemu.hypervisor import Hypervisor

FILE: Final = "qemu.state"
KNOWN: Final = "qemu.state.json"
KNOWN_BYTES_MAX: Final = 64 << 10
TRANSFER_S: Final = 3600.0  #: QEMU hears nothing meanwhile
LOOK_S: Final = 0.02
#: Of qcow2: its mark, version, where the name of a backing file is, encryption, and features such as data in another file
_HEADER: Final = struct.Struct(">4sIQ16xI36xQ")
_NAME: Final = "memory"
_KEYS: Final = ("server.crt", "server.key", "agent.crt", "agent.key")


class Remembered(msgspec.Struct, frozen=True):
    """What is to be known of a machine besides its memory. `keys`: by which its agent, which runs on, knows us."""

    layout: Layout
    keys: dict[str, str]


async def remembered(hypervisor: Hypervisor, spec: InstanceSpec, keys: Path) -> Remembered:
    """Return it of a running machine. Raises DriverError, OSError."""
    description = await hypervisor.with_domain(spec.disk_name, lambda domain: str(domain.XMLDesc()))
    return Remembered(layout_of(read(description)), {name: await on_pool((keys / name).read_text) for name in _KEYS})


def _checked_keys(known: Remembered) -> dict[str, str]:
    texts: dict[str, str] = {}
    try:
        for end in ("server", "agent"):
            pair = f"{end}.crt", f"{end}.key"
            texts.update(zip(pair, written_anew(*(known.keys.get(name, "") for name in pair)), strict=True))
    except ValueError as error:
        raise DriverError("Its saved state is damaged") from error
    return texts


def put_keys(keys: Path, known: Remembered) -> None:
    """Write the keys to where both ends of the talk with an agent have theirs. Raises DriverError, and writes none, unless they are like ours."""
    texts = _checked_keys(known)
    keys.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, text in texts.items():
        (keys / name).write_text(text)
        (keys / name).chmod(0o600)
    (keys / "complete").touch()


# --- the files -----------------------------------------------------------------------------------------------


def forget(volume: Path) -> None:
    """Remove them for good: not even a power cut brings them back."""
    gone = False
    for name in (KNOWN, FILE, f"{KNOWN}.new"):
        try:
            (volume / name).unlink()
        except FileNotFoundError:
            continue
        gone = True
    if gone:
        _sync(volume)


def _write_new(path: Path, data: bytes) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _opened(path: Path, mode: int) -> int:
    """Return a descriptor of a plain file. Raises FileNotFoundError, DriverError."""
    try:
        file = os.open(path, mode | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise DriverError(f"Its saved state can't be read: {error.strerror}") from error
    if not stat.S_ISREG(os.fstat(file).st_mode):
        os.close(file)
        raise DriverError("Its saved state is no file")
    return file


def _alone(file: int) -> int:
    """Return the descriptor of a saved state, which names no other file: QEMU would open that, as it finds it on the host. Raises DriverError."""
    try:
        is_plain = _HEADER.unpack(os.pread(file, _HEADER.size, 0)) == (b"QFI\xfb", 3, 0, 0, 0)
    except (OSError, struct.error):
        is_plain = False
    if not is_plain:
        os.close(file)
        raise DriverError("Its saved state is damaged")
    return file


def open_saved(volume: Path, mode: int = os.O_RDWR) -> tuple[Remembered, int] | None:
    """Return what is known of the memory in a volume, and a descriptor of that; None if there is none. Raises DriverError."""
    try:
        with os.fdopen(_opened(volume / KNOWN, os.O_RDONLY), "rb") as file:
            known = msgspec.json.decode(file.read(KNOWN_BYTES_MAX), type=Remembered)
        return known, _alone(_opened(volume / FILE, mode))
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, RecursionError, UnicodeError) as error:
        raise DriverError("Its saved state is damaged") from error


def saved_layout(volume: Path) -> Layout:
    """Return that of the machine whose memory a volume or a snapshot has. Raises BadRequestError if it has none, DriverError."""
    found = open_saved(volume, os.O_RDONLY)
    if found is None:
        raise BadRequestError("Instance has no existing state to restore", remedy="restore it without --stateful")
    os.close(found[1])
    _checked_keys(found[0])
    return found[0].layout


async def check_followed(spec: InstanceSpec, layout: Layout) -> None:
    """Raise DriverError if a running machine has another memory, or other disks, than it would be started with."""
    if (began_mib := layout.memory_kib >> 10) != memory_mib(spec.config, memory_total_bytes()):
        text = f"It was started with limits.memory={began_mib}MiB, and could not go on from its state with another"
        raise DriverError(text, remedy="set that again, or restart it first")
    if names := await on_pool(lambda: lagging_disks(spec)):
        text = f'It has not followed the change of device "{names[0]}", and could not go on from its state'
        raise DriverError(text, remedy="take that back, or restart it first")


async def save(hypervisor: Hypervisor, spec: InstanceSpec, keys: Path) -> None:
    """Write the memory of a machine that stands still into its volume; return when the disk has it. Raises DriverError."""
    known = msgspec.json.encode(await remembered(hypervisor, spec, keys))
    if len(known) > KNOWN_BYTES_MAX:
        raise DriverError("It has too many devices to be stopped with its memory")
    try:
        await on_pool(forget, spec.volume_dir)
        await commands.run("qemu-img", "create", "-q", "-f", "qcow2", str(spec.volume_dir / FILE), "1M")
        await on_pool((spec.volume_dir / FILE).chmod, 0o600)
        with os.fdopen(await open_on_pool(lambda: _opened(spec.volume_dir / FILE, os.O_RDWR), os.close), "rb") as file:
            await transfer(hypervisor, spec.disk_name, "snapshot-save", file.fileno())
            await on_pool(os.fsync, file.fileno())
        made = spec.volume_dir / f"{KNOWN}.new"
        await on_pool(_write_new, made, known)
        await on_pool(made.rename, spec.volume_dir / KNOWN)
        await on_pool(_sync, spec.volume_dir)
    except OSError as error:
        raise DriverError(f"What it has in its memory can't be kept: {error.strerror}") from error


# --- QEMU ----------------------------------------------------------------------------------------------------


async def transfer(hypervisor: Hypervisor, name: str, command: str, file: int) -> None:
    """Have QEMU write the memory of a machine that stands still to a file ("snapshot-save"), or read it ("snapshot-load"). Raises DriverError, also
    for devices that can't be kept."""

    def work(connection: Any) -> None:
        domain = connection.lookupByName(name)
        number = ask(domain, "add-fd", file=file)["fdset-id"]
        below = {"driver": "file", "filename": f"/dev/fdset/{number}", "locking": "off"}
        try:
            ask(domain, "blockdev-add", {"driver": "qcow2", "node-name": _NAME, "backing": None, "file": below})
        finally:
            ask(domain, "remove-fd", {"fdset-id": number})  # what is open stays open
        try:
            ask(domain, command, {"job-id": _NAME, "tag": _NAME, "vmstate": _NAME, "devices": [_NAME]})
            _wait(domain)
        finally:
            ask(domain, "blockdev-del", {"node-name": _NAME})

    await hypervisor.call(work, timeout_s=TRANSFER_S)


def end_transfer(domain: Any) -> None:
    """Have QEMU let go of the file of a transfer that a killed daemon has left, if there is one: no other could begin. Called in a thread."""
    if any(job["id"] == _NAME for job in ask(domain, "query-jobs")):
        with contextlib.suppress(DriverError):  # nobody wants what has come of it
            _wait(domain)
    if any(node["node-name"] == _NAME for node in ask(domain, "query-named-block-nodes", {"flat": True})):
        ask(domain, "blockdev-del", {"node-name": _NAME})


def _wait(domain: Any) -> None:
    while True:
        job = next(one for one in ask(domain, "query-jobs") if one["id"] == _NAME)
        if job["status"] == "concluded":
            ask(domain, "job-dismiss", {"id": _NAME})
            if "error" in job:
                raise DriverError(f"Its memory could not be transferred: {job['error']}")
            return
        time.sleep(LOOK_S)
