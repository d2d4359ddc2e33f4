"""YAML that has what tenants have written."""

from __future__ import annotations

import pytest
import yaml

from incus_actors.drivers.helpers import bounded_yaml


def test_it_is_written_by_libyaml_and_without_references(monkeypatch: pytest.MonkeyPatch) -> None:
    """Eight backups of an instance with a long configuration kept a member from answering for minutes."""
    monkeypatch.delattr(yaml.emitter.Emitter, "emit")
    config = {"user.long": "x y " * 1000, "user.odd": "ä\n\t'yes' \x1b", "user.number": "010"}
    written = bounded_yaml.dump({"one": config, "other": config})
    assert b"&id" not in written
    assert bounded_yaml.load(written) == {"one": config, "other": config}


def test_few_keys_are_numbers() -> None:
    """Those with one hash kept the thread that reads and writes everybody's indexes for minutes."""
    lines = [b"%d: 1\n" % (number * (2**61 - 1)) for number in range(3000)]
    assert len(bounded_yaml.load(b"".join(lines[:100]))) == 100
    with pytest.raises(ValueError, match="too much"):
        bounded_yaml.load(b"".join(lines))


def test_what_is_long_is_a_text_without_a_look_at_it():
    long = "1:" * 100 + "1"
    assert bounded_yaml.load(f"a: {long}\nb: 1:1".encode()) == {"a": long, "b": 61}
    with pytest.raises(ValueError, match="too long"):
        bounded_yaml.load(f"a: !!int {long}".encode())
