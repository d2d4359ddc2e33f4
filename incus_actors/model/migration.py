"""What two servers tell each other when an instance or a volume goes from one to the other.

Owns the messages of Incus' migration protocol and their bytes: protocol buffers, of which they use two kinds of fields, numbers and
bytes, which is less to write than to bring a library and generated code. What `ours` says is an extension: a real Incus passes over
fields that it doesn't know. Pure; must take nothing of what the other side says for granted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import count
from typing import Final

from msgspec import Struct, field

RSYNC: Final = 0  #: the form that every pool can send and take
WHOLE: Final = "rsync"  #: among `ours`: by rsync with everything that a file can have
_NOT_RUNNING, _STATELESS = 0, 2
_NS_PER_S: Final = 10**9
_OURS: Final = 1000
_MESSAGE_BYTES_MAX: Final = 16 << 20
_SNAPSHOTS_MAX: Final = 5000  #: each is looked at on the event loop
_FIELDS_MAX: Final = 100_000  #: thousands of snapshots; a field of two bytes costs as much as a long one

Value = int | bytes


def encode(fields: Iterable[tuple[int, Value]]) -> bytes:
    """Return a message of these fields."""
    found = bytearray()
    for number, value in fields:
        if isinstance(value, int):
            found += _varint(number << 3) + _varint(value)
        else:
            found += _varint(number << 3 | 2) + _varint(len(value)) + value
    return bytes(found)


def _varint(value: int) -> bytes:
    value &= (1 << 64) - 1
    found = bytearray()
    while value > 0x7F:
        found.append(value & 0x7F | 0x80)
        value >>= 7
    found.append(value)
    return bytes(found)


def decode(data: bytes, counted: Iterator[int] | None = None) -> Iterator[tuple[int, Value]]:
    """Yield the fields of a message, without those that are neither numbers nor bytes. `counted` numbers them, together with those of the
    message that it is part of. Raises ValueError."""
    counted = counted or count()
    if len(data) > _MESSAGE_BYTES_MAX:
        raise ValueError("the message is too long")
    at = 0

    def number() -> int:
        nonlocal at
        found = shift = 0
        while shift < 70 and at < len(data):
            byte = data[at]
            at += 1
            found |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return found
        raise ValueError("a number has no end")

    while at < len(data):
        if next(counted) >= _FIELDS_MAX:
            raise ValueError("the message has too many fields")
        key = number()
        match key & 7:
            case 0:
                yield key >> 3, number()
            case 2:
                size = number()
                if size > len(data) - at:
                    raise ValueError("a field is longer than its message")
                at += size
                yield key >> 3, data[at - size : at]
            case 1 | 5 as kind:
                at += 8 if kind == 1 else 4
            case kind:
                raise ValueError(f"unknown kind of field: {kind}")


def _text(value: Value) -> str:
    if not isinstance(value, bytes):
        raise ValueError("a number where a text should be")  # of the message, not of ours
    return value.decode()


class OfferedSnapshot(Struct, frozen=True):
    """A snapshot as the source tells of it before anything else; `created_s` is a Unix time."""

    name: str
    created_s: int

    def fields(self) -> bytes:
        """Return its message. Real ones hold more, which is in the index that follows, too."""
        zero = -62135596800  # what Go calls no time at all
        return encode(
            ((1, self.name.encode()), (4, 0), (6, 0), (7, 0), (8, self.created_s), (9, zero), (10, zero)),
        )

    @classmethod
    def read(cls, data: Value, counted: Iterator[int]) -> OfferedSnapshot:
        """Return a part of an offer; `counted` as for `decode`. Raises ValueError."""
        if not isinstance(data, bytes):
            raise ValueError("a number where a message should be")
        fields = dict(decode(data, counted))
        created = fields.get(8, 0)
        if 1 not in fields or not isinstance(created, int):
            raise ValueError("a snapshot without name")
        return cls(_text(fields[1]), created // _NS_PER_S if created > _NS_PER_S * 1000 else created)


class Header(Struct, frozen=True):
    """What the source offers, or what the target wants of it.

    `form`: the number of a format, RSYNC or one that only pools of one kind know. `snapshots`: those that go along, the oldest first.
    `ours`: formats of streams that servers of ours know besides; the target names one of them. `runs`: the instance does, so a real Incus
    sends its files twice; we never say so.
    """

    form: int = RSYNC
    snapshots: tuple[OfferedSnapshot, ...] = ()
    ours: tuple[str, ...] = ()
    refresh: bool = False
    runs: bool = False
    size: int | None = None
    #: The ids that the files have on disk, if they are others than inside
    idmap: tuple[Mapping[str, int], ...] = field(default=())

    def encode(self) -> bytes:
        """Return its bytes."""
        features = encode(((1, 1), (2, 1), (4, 1)))  # extended attributes, deletion, both directions; no compression
        fields: list[tuple[int, Value]] = [(1, self.form)]
        if self.runs:
            fields.append((2, _STATELESS))
        for entry in self.idmap:
            numbers = (entry["Isuid"], entry["Isgid"], entry["Hostid"], entry["Nsid"], entry["Maprange"])
            fields.append((3, encode(enumerate(map(int, numbers), start=1))))
        fields += [(4, snapshot.name.encode()) for snapshot in self.snapshots]
        fields += [(5, snapshot.fields()) for snapshot in self.snapshots]
        fields += [(7, 0), (8, features), (9, int(self.refresh))]
        if self.size is not None:
            fields.append((11, self.size))
        fields.append((13, 1))  # an index comes before the files
        fields += [(_OURS, form.encode()) for form in self.ours]
        return encode(fields)

    @classmethod
    def read(cls, data: bytes) -> Header:
        """Return what the other side says. Raises ValueError."""
        counted = count()
        fields = list(decode(data, counted))
        numbers = {number: value for number, value in fields if isinstance(value, int)}
        told = (OfferedSnapshot.read(value, counted) for number, value in fields if number == 5)
        offered = {one.name: one for one in told}
        names = [_text(value) for number, value in fields if number == 4]
        if len(names) > _SNAPSHOTS_MAX:
            raise ValueError(f"it names more than {_SNAPSHOTS_MAX} snapshots")
        if len(set(names)) < len(names):
            raise ValueError("it names a snapshot twice")
        return cls(
            form=numbers.get(1, RSYNC),
            snapshots=tuple(offered.get(name, OfferedSnapshot(name, 0)) for name in names),
            ours=tuple(_text(value) for number, value in fields if number == _OURS),
            refresh=bool(numbers.get(9)),
            runs=numbers.get(2, _NOT_RUNNING) != _NOT_RUNNING,
        )


class Outcome(Struct, frozen=True):
    """How it ended for the one who says it."""

    success: bool
    message: str = ""

    def encode(self) -> bytes:
        """Return its bytes."""
        return encode(((1, int(self.success)), (2, self.message.encode())))

    @classmethod
    def read(cls, data: bytes) -> Outcome:
        """Raises ValueError."""
        fields = dict(decode(data))
        return cls(bool(fields.get(1)), _text(fields.get(2, b"")))


def refusal(data: bytes) -> str:
    """Return why the other side gives up, if that is what it says instead of a Header. Raises ValueError."""
    return next((_text(value) for number, value in decode(data) if number == 2 and isinstance(value, bytes)), "")
