"""What servers tell each other of instances and volumes, against bytes that a real Incus 6.0.4 has sent."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from incus_actors.model.migration import Header, OfferedSnapshot, Outcome

#: A stopped container on btrfs with one snapshot; a custom volume with one.
INSTANCE = (
    b'\x08\x01"\x02s0*9\n\x02s0\x12\x13\n\x08image.os\x12\x07BusyBox\x1a\x07default \x000\x028\x00@\xda\xc7\x9c\xd9\x06'
    b"H\x80\x92\xb8\xc3\x98\xfe\xff\xff\xff\x01"
    b"8\x00B\x08\x08\x01\x10\x01\x18\x01 \x01b\x06\x08\x01\x10\x01\x18\x01h\x01"
)
VOLUME = (
    b'\x08\x00"\x02s0*)\n\x02s0\x12\t\n\x04size\x12\x010 \x000\x008\x00@\x85\xa7\x9c\x9c\xe7\xeb\xb3\xf9\x18P\x85\xa7\x9c\x9c'
    b"\xe7\xeb\xb3\xf9\x18B\x08\x08\x01\x10\x01\x18\x01 \x01X\x00h\x01"
)


def test_a_real_incus_is_understood():
    found = Header.read(INSTANCE)
    assert (found.form, found.ours, found.refresh, found.runs) == (1, (), False, False)
    assert found.snapshots == (OfferedSnapshot("s0", 1797727194),)
    assert Header.read(VOLUME).snapshots == (OfferedSnapshot("s0", 1797727205),)
    assert Header.read(b"\x08\x00\x10\x02").runs
    assert Outcome.read(b"\x08\x01") == Outcome(True)
    assert Outcome.read(b"\x08\x00\x12\x03why") == Outcome(False, "why")


def test_what_we_say_is_read_as_it_was_meant():
    header = Header(0, (OfferedSnapshot("s0", 1797727194), OfferedSnapshot("ü", 1)), ("rsync", "tar"), True, True)
    assert Header.read(header.encode()) == header
    assert Outcome.read(Outcome(False, "ü").encode()) == Outcome(False, "ü")


@given(st.binary(max_size=200))
def test_nonsense_is_a_value_error_or_nothing(data):
    for read in (Header.read, Outcome.read):
        try:
            read(data)
        except ValueError:
            continue


@pytest.mark.parametrize("data", [b"\x08", b"\x22\x05s0", b"\xff" * 12, b"\x0b"])
def test_halves_are_refused(data):
    with pytest.raises(ValueError):  # noqa: PT011  # whatever it says
        Header.read(data)


def test_a_snapshot_comes_once():
    with pytest.raises(ValueError, match="twice"):
        Header.read(Header(snapshots=(OfferedSnapshot("s", 1),) * 2).encode())
