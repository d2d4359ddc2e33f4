"""The map that an instance's keys ask for."""

from __future__ import annotations

import pytest

from incus_actors.actors.instances import idmaps
from incus_actors.drivers.base import IdMapEntry


def test_a_base_and_a_size_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idmaps, "default_idmap", lambda: (IdMapEntry("both", 0, 1_000_000, 1_000_000_000),))
    assert idmaps.map_of({}) == ()
    config = {"security.idmap.base": "2000000", "security.idmap.size": "65536"}
    assert idmaps.map_of(config) == tuple(IdMapEntry(kind, 0, 2_000_000, 65_536) for kind in ("uid", "gid"))
    isolated = {"security.idmap.isolated": "true", "volatile.idmap.base": "3000000"}
    assert {entry.host for entry in idmaps.map_of(isolated)} == {3_000_000}
    shares_one = {"security.idmap.isolated": "true", "raw.idmap": "uid 1000500 1000"}  # and has never run
    assert IdMapEntry("uid", 1000, 1_000_500, 1) in idmaps.map_of(shares_one)
