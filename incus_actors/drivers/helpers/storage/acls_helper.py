"""Stands between tar and its compressor, and makes the POSIX ACLs in the archive those of an image.

Owns what becomes of them: their ids are those inside the instance, as tar does it for owners; where they can't be kept, a file's group gets
its own rights and not the mask's. Executed confined by tar for drivers/images/pack.py; must never change the length of anything.
"""

import os
import struct
import subprocess
import sys
from typing import IO

sys.path.insert(0, os.path.dirname(__file__))  # noqa: PTH120
from pax import records  # type: ignore[import-not-found]

BLOCK = 512
AT_ONCE = 1 << 18
ACCESS, DEFAULT = b"SCHILY.xattr.system.posix_acl_access", b"SCHILY.xattr.system.posix_acl_default"
ENTRY = struct.Struct("<HHI")  #: kind, rights, id; behind four bytes of version
USER, OWN_GROUP, GROUP = 2, 4, 8


def unshift(data: bytearray, begin: int, end: int, ids: dict[int, range]) -> int:
    """Give the ACL at this place the ids of the instance; return the rights of the file's own group."""
    of_group = 7
    for at in range(begin + 4, end, ENTRY.size):
        kind, rights, number = ENTRY.unpack_from(data, at)
        if kind == OWN_GROUP:
            of_group = rights
        elif kind in ids and number in ids[kind]:
            ENTRY.pack_into(data, at, kind, rights, number - ids[kind].start)
    return of_group


def narrow(header: bytearray, of_group: int) -> None:
    """Leave the group in the mode of a header no more than these rights."""
    header[100:108] = b"%07o\0" % (int(header[100:107], 8) & (0o7707 | of_group << 3))
    header[148:156] = b" " * 8
    header[148:155] = b"%06o\0" % sum(header)


def rewrite(source: IO[bytes], target: IO[bytes], ids: dict[int, range], *, lost: bool) -> None:
    """Pass a tar on. `lost`: who reads it keeps no ACLs. Raises OSError, and EOFError if it ends too soon."""
    size, of_group = None, 7  #: what was said of the next entry
    while (header := bytearray(source.read(BLOCK))).strip(b"\0"):
        length = int(header[124:135], 8) if size is None else size
        left = length + -length % BLOCK
        if header[156:157] == b"x":
            data = bytearray(source.read(left))
            for key, begin, end in records(bytes(data[:length])):
                if key == b"size":
                    size = int(data[begin:end])
                elif key in (ACCESS, DEFAULT):
                    rights = unshift(data, begin, end, ids)
                    of_group = rights if key == ACCESS else of_group
            target.write(header + data)
            continue
        if lost and of_group != 7:
            narrow(header, of_group)
        size, of_group = None, 7
        target.write(header)
        while left:
            if not (piece := source.read(min(left, AT_ONCE))):
                raise EOFError("The archive has ended within a file")
            left -= target.write(piece)
    target.write(header + source.read())


def main() -> int:
    """Run `<first uid> <first gid> <number of ids> kept|lost <compressor> …`."""
    uid, gid, count = map(int, sys.argv[1:4])
    ids = {USER: range(uid, uid + count), GROUP: range(gid, gid + count)}
    with subprocess.Popen(sys.argv[5:], stdin=subprocess.PIPE, bufsize=AT_ONCE) as packer:
        assert packer.stdin is not None
        rewrite(sys.stdin.buffer, packer.stdin, ids, lost=sys.argv[4] == "lost")
    return packer.returncode


if __name__ == "__main__":
    sys.exit(main())
