"""metadata.yaml as images and backups bring it."""

from __future__ import annotations

import pytest

from incus_actors.drivers.images.metadata import read_metadata
from incus_actors.errors import MemberError


def test_properties_are_texts_and_what_is_empty_is_absent(tmp_path):
    (tmp_path / "metadata.yaml").write_text("properties: {release: 12, lts: true, os: }\ntemplates:\n")
    assert read_metadata(tmp_path) == {"properties": {"release": "12", "lts": "true"}}


@pytest.mark.parametrize("properties", ["[a]", "a", "{a: [b]}"])
def test_other_properties_are_refused(tmp_path, properties):
    (tmp_path / "metadata.yaml").write_text(f"properties: {properties}")
    with pytest.raises(MemberError, match="no map of texts"):
        read_metadata(tmp_path)
