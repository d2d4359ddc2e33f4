"""rsync: one tree of files becomes what another one is, on this machine or at the other end of a wire; only what differs travels.

Owns the options and the pipes of the program. Used by the services of copies, and by migrations to and from other servers, real
Incus ones as well. Must never see more of the host than the trees that it works on: tenants wrote what is in them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError

VANISHED: Final = 24  #: a file went while it was read, as in every copy of something that is in use
_PARTIAL: Final = 23
SILENCE: Final = ("--filter=-x security.selinux",)
_ACCEPTED: Final = (0, VANISHED)
_DAY_S: Final = 24 * 3600.0
#: With everything that a file can have, and changes of less than a second noticed. A second -X: also attributes with the names of rsync's own.
_WHOLE: Final = ("-X", "--numeric-ids", "--sparse", "--modify-window=-1", "--delete", *commands.no_mounts(), *SILENCE)
#: Both ends read all that has the same size: files with one time, as of a package or a build, may have changed places. It changes what
#: the two say to each other, so both must know.
_SUMS: Final = ("--checksum",)
#: rsync wants a remote shell to talk through. Ours joins it with the standard input and output that it was started with, and ends as
#: soon as the other side has said all: rsync waits for that.
_KEEP: Final = ("sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null', "rsync")
#: It keeps the list of files in memory, some hundred bytes for each, and who sends says how long that is.
TENANT_MEMORY_BYTES: Final = 256 << 20
_BOUNDED: Final = ("sh", "-c", f'ulimit -d {TENANT_MEMORY_BYTES >> 10} && exec "$@"', "rsync")
#: First in the tree that is written. rsync never parts hard links, so each file keeps one name, and gets the others back. Without /proc it can't
#: change the rights of nodes and sockets, so it makes them anew, with all of their rights at once.
_TIDY: Final = ("sh", "-c", r'find "$0" ! -type d \( -links +1 -o -type b,c,s \) -delete && umask 0 && exec "$@"')
_SHELL: Final = "sh -c 'exec 5<&0; cat <&5 >&4 & exec cat <&3'"


class Wire(Protocol):
    """Both directions of a connection to whoever runs the other rsync. An end is no close: the next transfer may follow."""

    async def send(self, data: bytes) -> None:
        """Send some bytes; waits while the other end is slow. Raises ConnectionError."""

    async def end(self) -> None:
        """Say that this was all. Raises ConnectionError."""

    async def receive(self) -> bytes | None:
        """Return some bytes, None for the other end's `end`. Raises ConnectionError when it has gone."""


async def renew(source: Path, target: Path) -> None:
    """Make one directory of this machine what another one is. Raises DriverError."""
    within = commands.Within(live=(source,), writes=(target,), patient=True)
    argv = (*_TIDY, str(target), "rsync", "-aHAX", *_WHOLE, *_SUMS, f"{source}/", f"{target}/")
    with _in_words():
        await commands.run(*argv, timeout_s=_DAY_S, within=within)


@contextmanager
def _in_words() -> Iterator[None]:
    """Who receives hears only that the sender has left something out. A file that has vanished is no failure."""
    try:
        yield
    except commands.CommandError as error:
        if error.code == _PARTIAL and (not error.stderr.strip() or "[sender] opendir" in error.stderr):
            raise DriverError(
                "Some files of the source can't be read: their directories are being moved, or are more than 1,000 within each other",
                remedy="try again, or make a new copy instead of a refresh",
            ) from error
        if error.code != VANISHED:
            raise


async def send(source: Path, wire: Wire, *, whole: bool, sums: bool = False) -> None:
    """Let a directory at the other end become what `source` is. `whole`: that is one of ours, so hard links and ACLs go along;
    a real Incus takes neither. `sums`: both have agreed to compare contents. Raises DriverError, ConnectionError."""
    options = (
        ("-aHAX", *_WHOLE) if whole else ("-ar", "--devices", "--numeric-ids", "--partial", "--sparse", "--xattrs")
    )
    plain = () if whole else (*SILENCE, "--delete")
    command = (*_KEEP, "rsync", *options, *plain, *(_SUMS if sums else ()), f"{source}/", "there:/", "-e", _SHELL)
    await _converse(wire, *command, within=commands.Within(live=(source,), patient=True))


async def receive(target: Path, wire: Wire, *, whole: bool, sums: bool = False, of_tenant: bool = False) -> None:
    """Let `target` become what a directory at the other end is, which `send`s it or is sent by a real Incus. `of_tenant`: a caller who is
    limited to projects says who that is. Raises DriverError, ConnectionError."""
    flags = "-lHogDtpAXre.iLsfx" if whole else "-vlogDtpre.iLsfx"
    options = (
        _WHOLE if whole else ("--numeric-ids", "--devices", "--partial", "--sparse", "--modify-window=-1", "--xattrs")
    )
    plain = () if whole else (*SILENCE, "--delete")
    server = ("rsync", "--server", flags, *options, *plain, *(_SUMS if sums else ()), ".", f"{target}/")
    command = (*_TIDY, str(target), *server)
    await _converse(
        wire, *(_BOUNDED if of_tenant else ()), *command, within=commands.Within(writes=(target,), patient=True)
    )


async def _converse(wire: Wire, *command: str, within: commands.Within) -> None:
    with _in_words():
        await commands.converse(_until_end(wire), wire.send, *command, accepted=_ACCEPTED, within=within, done=wire.end)


async def _until_end(wire: Wire) -> AsyncIterator[bytes]:
    while (data := await wire.receive()) is not None:
        yield data
