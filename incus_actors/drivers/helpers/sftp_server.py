"""SFTP version 3 over one socket, for a process that is confined to an instance's files already.

Owns the protocol and the open handles; used by files_helper.py, which has changed root and identity before it calls
`serve`. It must never import anything once it serves, nor open what is neither a file nor a directory: a device node or
a pipe in an instance would answer with the host's hardware, or never.
"""

# ruff: noqa: PTH101, PTH102, PTH104, PTH106, PTH108, PTH114, PTH115, PTH118, PTH120, PTH208, PTH211
# plain os calls on bytes: names in an instance need not be text

import errno
import os
import stat
import struct
import time

OK, EOF, NO_SUCH_FILE, PERMISSION_DENIED, FAILURE, UNSUPPORTED = 0, 1, 2, 3, 4, 8
INIT, VERSION, STATUS, HANDLE, DATA, NAME, ATTRS, EXTENDED, EXTENDED_REPLY = 1, 2, 101, 102, 103, 104, 105, 200, 201
READ, WRITE, APPEND, CREATE, TRUNCATE, EXCLUSIVE = 1, 2, 4, 8, 16, 32  #: flags of OPEN
SIZE, OWNER, PERMISSIONS, TIMES, MORE = 1, 2, 4, 8, 0x80000000  #: flags of attributes
PACKET_BYTES_MAX = 1 << 18
READ_BYTES_MAX = PACKET_BYTES_MAX - 1024
HANDLES_MAX = 900  #: below the usual limit of descriptors
NAMES_AT_ONCE = 128
EXTENSIONS = (
    (b"posix-rename@openssh.com", b"1"),
    (b"statvfs@openssh.com", b"2"),
    (b"fstatvfs@openssh.com", b"2"),
    (b"hardlink@openssh.com", b"1"),
    (b"fsync@openssh.com", b"1"),
)
_LINKS_MAX = 40  #: as the kernel's
#: Opened before we enter. No path inside leads here: the /proc of an instance doesn't know us.
_DESCRIPTORS = os.open("/proc/self/fd", os.O_PATH | os.O_CLOEXEC)
_PLAIN = (stat.S_IFREG, stat.S_IFDIR)
_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")


class ProtocolError(Exception):
    """The client speaks no SFTP: the conversation ends."""


def text(value: bytes) -> bytes:
    """Return a string as it travels."""
    return len(value).to_bytes(4, "big") + value


class Fields:
    """Takes a packet apart. Raises ProtocolError where it is too short."""

    def __init__(self, body: bytes | memoryview) -> None:
        self._body = memoryview(body)
        self._at = 0

    def number(self, size: int = 4) -> int:
        """Return an unsigned number of `size` bytes."""
        return int.from_bytes(self._take(size), "big")

    def string(self) -> bytes:
        """Return a string."""
        return bytes(self.view())

    def view(self) -> memoryview:
        """Return a string without a copy of it: it is there until the next packet is read."""
        at = self._at + 4  # written out: every packet has one or two
        end = at + int.from_bytes(self._body[at - 4 : at], "big")
        if end > len(self._body):
            raise ProtocolError("a packet is too short")
        self._at = end
        return self._body[at:end]

    def path(self) -> bytes:
        """Return a path from the root; relative ones begin there."""
        return rooted(self.string())

    def attributes(self) -> dict[int, tuple[int, int]]:
        """Return what is given: flag → one or two numbers."""
        flags = self.number()
        found = {}
        if flags & SIZE:
            found[SIZE] = (self.number(8), 0)
        for flag in (OWNER, PERMISSIONS, TIMES):
            if flags & flag:
                found[flag] = (self.number(), 0 if flag == PERMISSIONS else self.number())
        if flags & MORE:
            for _ in range(self.number()):
                self.string(), self.string()
        return found

    def _take(self, size: int) -> memoryview:
        self._at += size
        if self._at > len(self._body):
            raise ProtocolError("a packet is too short")
        return self._body[self._at - size : self._at]


def rooted(path: bytes) -> bytes:
    """Return a path that begins with "/"; "" is the root. Raises OSError for what no path can be."""
    if b"\0" in path:
        raise OSError(errno.EINVAL, "invalid argument")
    return path if path.startswith(b"/") else b"/" + path


def open_plain(path: bytes, flags: int, mode: int = 0o644) -> int:
    """Open a file or directory, following links. Raises OSError for all else, which is never opened, even if it takes the place of a file
    meanwhile: that alone would set a device of the host going."""
    flags |= os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    for _ in range(_LINKS_MAX):
        try:
            place = os.open(path, os.O_PATH | os.O_CLOEXEC)
        except FileNotFoundError:
            if not flags & os.O_CREAT:
                raise
        else:
            return _reopened(place, flags)
        try:
            return os.open(path, flags | os.O_EXCL, mode)
        except FileExistsError:
            if flags & os.O_EXCL:
                raise
        if os.path.islink(path):  # to a file that is to be made
            path = os.path.join(os.path.dirname(path), os.readlink(path))
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))


def _reopened(place: int, flags: int) -> int:
    """Open the very file that a descriptor of O_PATH means, and close that. Raises OSError."""
    try:
        if stat.S_IFMT(os.fstat(place).st_mode) not in _PLAIN:
            raise OSError(errno.EINVAL, "neither a file nor a directory")
        return os.open(b"%d" % place, flags, dir_fd=_DESCRIPTORS)
    finally:
        os.close(place)


def incomplete(error: OSError) -> OSError:
    """Return the failure of a write with what it means: files are written in place, as by cp, and an old one is no more."""
    if error.errno not in (errno.ENOSPC, errno.EDQUOT):
        return error
    return OSError(error.errno, f"{error.strerror} (the file is incomplete now: make room, and write it again)")


def remove(path: bytes) -> None:
    """Remove a file, a link or an empty directory. Raises OSError."""
    try:
        os.unlink(path)
    except (IsADirectoryError, PermissionError):
        if not stat.S_ISDIR(os.lstat(path).st_mode):
            raise
        os.rmdir(path)


def packed_attributes(found: os.stat_result) -> bytes:
    """Return attributes with everything that version 3 knows."""
    return struct.pack(
        ">IQIIIII",
        SIZE | OWNER | PERMISSIONS | TIMES,
        found.st_size,
        found.st_uid & 0xFFFFFFFF,
        found.st_gid & 0xFFFFFFFF,
        found.st_mode,
        int(found.st_atime) & 0xFFFFFFFF,
        int(found.st_mtime) & 0xFFFFFFFF,
    )


def long_name(name: bytes, found: os.stat_result) -> bytes:
    """Return the line of `ls -l` that goes with a name."""
    at = time.gmtime(max(0, found.st_mtime))
    when = f"{_MONTHS[at.tm_mon - 1]} {at.tm_mday:2d} {at.tm_year:5d}"
    head = f"{stat.filemode(found.st_mode)} {found.st_nlink:4d} {found.st_uid:<8d} {found.st_gid:<8d}"
    return f"{head} {found.st_size:8d} {when} ".encode() + name


class _Directory:
    """An open directory and the names that are still to be told."""

    def __init__(self, path: bytes) -> None:
        self.descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self.names = [os.fsencode(name) for name in os.listdir(self.descriptor)]


class Server:
    """Answers one client. `one_owner`: there is a single user and group here, so owners are left as they are."""

    def __init__(self, *, one_owner: bool = False) -> None:
        self._one_owner = one_owner
        self._handles: dict[bytes, int | _Directory] = {}
        self._next = 0
        self._verbs = {
            3: (self._open, b"open"),
            4: (self._close, b"close"),
            5: (self._read, b"read"),
            6: (self._write, b"write"),
            7: (lambda fields: self._stat(os.lstat, fields), b"lstat"),
            8: (self._fstat, b"fstat"),
            9: (lambda fields: self._set(fields.path(), fields), b"setstat"),
            10: (lambda fields: self._set(self._file(fields), fields), b"fsetstat"),
            11: (self._open_directory, b"open"),
            12: (self._read_directory, b"readdir"),
            13: (lambda fields: remove(fields.path()), b"remove"),
            14: (self._make_directory, b"mkdir"),
            15: (lambda fields: os.rmdir(fields.path()), b"rmdir"),
            16: (self._real_path, b"realpath"),
            17: (lambda fields: self._stat(os.stat, fields), b"stat"),
            18: (self._rename, b"rename"),
            19: (self._read_link, b"readlink"),
            20: (self._make_link, b"symlink"),
            EXTENDED: (self._extended, b"extended"),
        }

    def answer(self, packet: bytes | memoryview) -> bytes:
        """Return the answer to one packet (without its length), with its length. Raises ProtocolError."""
        if packet[:1] == bytes([INIT]):
            known = b"".join(text(name) + text(version) for name, version in EXTENSIONS)
            return text(bytes([VERSION]) + (3).to_bytes(4, "big") + known)
        if len(packet) < 5:
            raise ProtocolError("a packet is too short")
        kind, number = packet[0], bytes(packet[1:5])
        if kind not in self._verbs:
            return status(number, UNSUPPORTED, b"operation unsupported")
        verb, name = self._verbs[kind]
        try:
            answered = verb(Fields(packet[5:]))
        except EOFError:
            return status(number, EOF, b"EOF")
        except (OSError, ValueError, OverflowError) as error:
            return status(number, *reason(error, name))
        if answered is None:
            return status(number, OK, b"")
        return text(answered[:1] + number + answered[1:])

    # --- handles ---

    def _keep(self, opened: "int | _Directory") -> bytes:
        self._next += 1
        handle = str(self._next).encode()
        self._handles[handle] = opened
        return bytes([HANDLE]) + text(handle)

    def _check_room(self) -> None:
        if len(self._handles) >= HANDLES_MAX:
            raise OSError(errno.EMFILE, "too many open files")

    def _file(self, fields: Fields) -> int:
        found = self._handles.get(fields.string())
        if found is None:
            raise OSError(errno.EBADF, "bad file descriptor")
        return found if isinstance(found, int) else found.descriptor

    def _open(self, fields: Fields) -> bytes:
        path, wanted, given = fields.path(), fields.number(), fields.attributes()
        flags = {READ: os.O_RDONLY, WRITE: os.O_WRONLY, READ | WRITE: os.O_RDWR}.get(wanted & 3, os.O_RDONLY)
        for flag, value in (
            (APPEND, os.O_APPEND),
            (CREATE, os.O_CREAT),
            (TRUNCATE, os.O_TRUNC),
            (EXCLUSIVE, os.O_EXCL),
        ):
            flags |= value if wanted & flag else 0
        self._check_room()
        return self._keep(open_plain(path, flags, stat.S_IMODE(given.get(PERMISSIONS, (0o644, 0))[0])))

    def _close(self, fields: Fields) -> None:
        found = self._handles.pop(fields.string(), None)
        if found is None:
            raise OSError(errno.EBADF, "bad file descriptor")
        os.close(found if isinstance(found, int) else found.descriptor)

    def _read(self, fields: Fields) -> bytes:
        descriptor, offset, size = self._file(fields), fields.number(8), fields.number()
        data = os.pread(descriptor, min(size, READ_BYTES_MAX), offset)
        if not data and size:
            raise EOFError
        return bytes([DATA]) + text(data)

    def _write(self, fields: Fields) -> None:
        descriptor, offset, data = self._file(fields), fields.number(8), fields.view()
        try:
            while data:
                written = os.pwrite(descriptor, data, offset)
                data, offset = data[written:], offset + written
        except OSError as error:
            raise incomplete(error) from None

    # --- names ---

    def _open_directory(self, fields: Fields) -> bytes:
        self._check_room()
        return self._keep(_Directory(fields.path()))

    def _read_directory(self, fields: Fields) -> bytes:
        directory = self._handles.get(fields.string())
        if not isinstance(directory, _Directory):
            raise OSError(errno.EBADF, "bad file descriptor")
        entries: list[bytes] = []
        while directory.names and len(entries) < NAMES_AT_ONCE:
            name = directory.names.pop()
            try:
                found = os.stat(name, dir_fd=directory.descriptor, follow_symlinks=False)
            except FileNotFoundError:
                continue  # removed meanwhile
            entries.append(text(name) + text(long_name(name, found)) + packed_attributes(found))
        if not entries:
            raise EOFError
        return bytes([NAME]) + len(entries).to_bytes(4, "big") + b"".join(entries)

    def _make_directory(self, fields: Fields) -> None:
        path, given = fields.path(), fields.attributes()
        os.mkdir(path, stat.S_IMODE(given.get(PERMISSIONS, (0o755, 0))[0]))

    def _real_path(self, fields: Fields) -> bytes:
        return one_name(os.path.normpath(b"/" + fields.path().lstrip(b"/")))

    def _read_link(self, fields: Fields) -> bytes:
        return one_name(os.readlink(fields.path()))

    def _make_link(self, fields: Fields) -> None:
        target, path = fields.string(), fields.path()  # OpenSSH's order, and that of every client
        os.symlink(target, path)

    def _rename(self, fields: Fields) -> None:
        old, new = fields.path(), fields.path()
        if os.path.lexists(new):
            raise FileExistsError(errno.EEXIST, "file exists")
        os.rename(old, new)

    # --- attributes ---

    def _stat(self, look, fields: Fields) -> bytes:  # type: ignore[no-untyped-def]
        return bytes([ATTRS]) + packed_attributes(look(fields.path()))

    def _fstat(self, fields: Fields) -> bytes:
        return bytes([ATTRS]) + packed_attributes(os.fstat(self._file(fields)))

    def _set(self, target: "int | bytes", fields: Fields) -> None:
        given = fields.attributes()
        if SIZE in given:
            os.truncate(target, given[SIZE][0])
        if OWNER in given and not self._one_owner:
            os.chown(target, *given[OWNER])
        if PERMISSIONS in given:  # after the owner: a change of owner takes the set-id bits away
            os.chmod(target, stat.S_IMODE(given[PERMISSIONS][0]))
        if TIMES in given:
            os.utime(target, given[TIMES])

    def _extended(self, fields: Fields) -> "bytes | None":
        name = fields.string()
        if name == b"posix-rename@openssh.com":
            os.rename(fields.path(), fields.path())
        elif name == b"hardlink@openssh.com":
            os.link(fields.path(), fields.path(), follow_symlinks=False)
        elif name == b"fsync@openssh.com":
            os.fsync(self._file(fields))
        elif name in (b"statvfs@openssh.com", b"fstatvfs@openssh.com"):
            found = os.statvfs(fields.path() if name.startswith(b"s") else self._file(fields))
            flags = found.f_flag & 3  # read-only and nosuid have the same bits there
            return bytes([EXTENDED_REPLY]) + struct.pack(">11Q", *found[:8], 0, flags, found.f_namemax)
        else:
            raise OSError(errno.EOPNOTSUPP, "operation unsupported")
        return None


def one_name(name: bytes) -> bytes:
    """Return an answer with one name, as REALPATH and READLINK have it."""
    return bytes([NAME]) + (1).to_bytes(4, "big") + text(name) + text(name) + bytes(4)


def status(number: bytes, code: int, message: bytes) -> bytes:
    """Return a whole STATUS packet."""
    return text(bytes([STATUS]) + number + code.to_bytes(4, "big") + text(message) + text(b""))


def reason(error: Exception, verb: bytes) -> tuple[int, bytes]:
    """Return code and text of a failure, as the stock client knows them."""
    number = getattr(error, "errno", None)
    code = {
        errno.ENOENT: NO_SUCH_FILE,
        errno.EACCES: PERMISSION_DENIED,
        errno.EPERM: PERMISSION_DENIED,
        errno.EOPNOTSUPP: UNSUPPORTED,
    }.get(number or 0, FAILURE)
    name = getattr(error, "filename", None)
    where = b" " + name if isinstance(name, bytes) else b""
    words = getattr(error, "strerror", None) or str(error)
    return code, verb + where + b": " + words.lower().encode()


def serve(connection, *, one_owner: bool = False) -> None:  # type: ignore[no-untyped-def]
    """Answer until the client leaves. Raises ProtocolError, ConnectionError."""
    server = Server(one_owner=one_owner)
    # One buffer for all packets: memory that is taken anew for each costs more than writing it to the file.
    buffer, begin, end = memoryview(bytearray(2 * (4 + PACKET_BYTES_MAX))), 0, 0
    while received := connection.recv_into(buffer[end:]):
        end += received
        answers = []
        while end - begin >= 4:
            size = int.from_bytes(buffer[begin : begin + 4], "big")
            if not 0 < size <= PACKET_BYTES_MAX:
                raise ProtocolError(f"a packet of {size} bytes")
            if end - begin < 4 + size:
                break
            answers.append(server.answer(buffer[begin + 4 : begin + 4 + size]))
            begin += 4 + size
            if sum(map(len, answers)) > PACKET_BYTES_MAX:  # a client may ask for more than it reads
                connection.sendall(b"".join(answers))
                answers = []
        if answers:
            connection.sendall(b"".join(answers))
        if begin:
            buffer[: end - begin] = buffer[begin:end]
            begin, end = 0, end - begin
