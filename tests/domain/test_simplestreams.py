"""Catalogues as image servers write them, as broken ones do, and as hostile ones could."""

from __future__ import annotations

import json
import tracemalloc
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from incus_actors.domain import simplestreams
from incus_actors.domain.simplestreams import Catalogue, StreamError, images, product_lists

A, B, C, D = ("a" * 64, "b" * 64, "c" * 64, "d" * 64)


def item(ftype: str, path: str = "", **fields: Any) -> dict[str, Any]:
    return {"ftype": ftype, "path": path or f"images/x/{ftype}", "sha256": C, "size": 10, **fields}


def product(**fields: Any) -> dict[str, Any]:
    combined = {"combined_squashfs_sha256": A, "combined_rootxz_sha256": B, "combined_disk-kvm-img_sha256": D}
    items = {
        "incus.tar.xz": item("incus.tar.xz", **combined),
        "root.squashfs": item("squashfs"),
        "rootfs.tar.xz": item("root.tar.xz"),
        "disk.qcow2": item("disk-kvm.img"),
    }
    base = {"aliases": "debian/12/default, debian/12", "arch": "amd64", "os": "Debian", "release": "bookworm"}
    return {
        **base,
        "variant": "default",
        "requirements": {},
        "versions": {"20260101_05:24": {"items": items}},
        **fields,
    }


def listing(*products: Any) -> bytes:
    return json.dumps({"products": {str(number): one for number, one in enumerate(products)}}).encode()


def test_a_product_as_the_stock_client_shows_it() -> None:
    """Compared with `incus image list ss: -f json` of Incus 6.0.4 for the same tree."""
    squashfs, tar, machine = images(listing(product(support_eol="2030-01-01")))
    assert (squashfs.fingerprint, tar.fingerprint, machine.fingerprint) == (A, B, D)
    assert squashfs.aliases == ("debian/12/default", "debian/12", "debian/12/default/amd64", "debian/12/amd64")
    assert (tar.aliases, machine.kind, machine.aliases) == ((), "virtual-machine", squashfs.aliases)
    assert (squashfs.architecture, squashfs.size_bytes) == ("x86_64", 20)
    assert (squashfs.created_at, squashfs.expires_at) == (1767225600, 1893456000)
    assert squashfs.properties == {
        "architecture": "amd64",
        "description": "Debian bookworm amd64 (20260101_05:24)",
        "os": "Debian",
        "release": "bookworm",
        "serial": "20260101_05:24",
        "type": "squashfs",
        "variant": "default",
    }


def test_names_mean_the_newest_version_that_can_be_used() -> None:
    old = product()["versions"]["20260101_05:24"]
    new = {"items": {"incus.tar.xz": item("incus.tar.xz", combined_squashfs_sha256=D), "s": item("squashfs")}}
    broken = {"items": {"incus.tar.xz": item("incus.tar.xz", combined_squashfs_sha256=D)}}
    versions = {"20260101_05:24": old, "20260301_05:24": new, "20260401_05:24": broken, "latest": old}
    catalogue = Catalogue(images(listing(product(versions=versions))))
    found = catalogue.find("debian/12", ["x86_64"])
    assert found is not None
    assert found.fingerprint == D
    assert found.properties["serial"] == "20260301_05:24"


def test_architectures() -> None:
    other = json.loads(json.dumps(product(arch="arm64")).replace(A, D))
    catalogue = Catalogue(images(listing(product(), other)))
    assert catalogue.find("debian/12", ["x86_64"]).fingerprint == A  # type: ignore[union-attr]
    assert catalogue.find("debian/12", ["aarch64", "x86_64"]).fingerprint == D  # type: ignore[union-attr]
    assert catalogue.find("debian/12/arm64", ["x86_64"]).fingerprint == D  # type: ignore[union-attr]
    assert catalogue.find("debian/12", ["s390x"]).fingerprint == A  # type: ignore[union-attr]  # whoever runs it will say so


def test_fingerprints_and_their_beginnings() -> None:
    catalogue = Catalogue(images(listing(product())))
    assert catalogue.find(B, ["x86_64"]).fingerprint == B  # type: ignore[union-attr]
    assert catalogue.find("bbbb", ["x86_64"]).fingerprint == B  # type: ignore[union-attr]
    assert catalogue.find("", ["x86_64"]) is None
    assert catalogue.find("debian/11", ["x86_64"]) is None
    twins = Catalogue(images(listing(product(), json.loads(json.dumps(product()).replace(A, "b" * 63 + "c")))))
    with pytest.raises(StreamError, match="More than one match"):
        twins.find("bbbb", ["x86_64"])


@pytest.mark.parametrize(
    "path",
    ["../../etc/passwd", "//evil.example/x", "/x", "https://evil.example/x", "a/../b", "", "a\nb", "a\\b", "a//b"],
)
def test_a_path_that_leaves_the_server_is_no_file(path: str) -> None:
    text = json.dumps(product()).replace("images/x/squashfs", json.dumps(path)[1:-1])
    assert A not in {image.fingerprint for image in images(listing(json.loads(text)))}
    source = {"datatype": "image-downloads", "path": path, "products": ["x"]}
    assert product_lists(json.dumps({"index": {"images": source}}).encode()) == []


def test_no_alias_stands_for_a_fingerprint() -> None:
    catalogue = Catalogue(images(listing(product(aliases=f"x,{'9' * 64}"))))
    assert catalogue.find("x", ["x86_64"]) is not None
    assert catalogue.find("9" * 64, ["x86_64"]) is None


def test_a_bad_product_costs_itself() -> None:
    bad: list[Any] = [None, 7, [], product(arch="z80"), product(aliases=3), product(versions={"20260101": 1})]
    assert [image.fingerprint for image in images(listing(*bad, product()))] == [A, B, D]


def test_a_catalogue_of_millions_of_things_is_none() -> None:
    """One of 33 MiB kept everything else in the daemon waiting for twelve seconds: by then others have its instances."""
    items: dict[str, Any] = {f"{number:x}": {} for number in range(10_001)}
    bad = product(versions={"20260101_05:24": {"items": items}})
    assert len(images(listing(product(), bad))) == 3
    with pytest.raises(StreamError, match="no JSON of the simplestreams format"):
        images(b'{"products":{%s"":0}}' % (b'"":0,' * 1_000_000))
    assert images(b'{"products":{"x":"%s"}}' % (b":" * 600_000)) == [], "it may have as much as large ones have"


def test_the_index_of_a_public_server() -> None:
    """Each product's name has three colons: of a server with 340 products no image was found."""
    products = [f"ubuntu:{release}:amd64:cloud" for release in range(1_000)]
    source = {"datatype": "image-downloads", "path": "streams/v1/images.json", "products": products}
    assert product_lists(json.dumps({"index": {"images": source}}).encode()) == ["streams/v1/images.json"]


def test_the_index_names_the_lists() -> None:
    good = {"datatype": "image-downloads", "path": "streams/v1/images.json", "products": ["x"]}
    other = {"datatype": "image-ids", "path": "streams/v1/ids.json", "products": ["x"]}
    index = {"format": "index:1.0", "index": {"a": good, "b": other, "c": {**good, "products": []}, "d": good, "e": 1}}
    assert product_lists(json.dumps(index).encode()) == ["streams/v1/images.json"]


@pytest.mark.parametrize(
    "data", [b"", b"<html>", b"[]", b"7", b'{"products": 3, "index": 3}', b"[" * 100_000, b"\xff\xfe"]
)
def test_what_is_no_catalogue_says_so(data: bytes) -> None:
    with pytest.raises(StreamError, match="simplestreams"):
        images(data)
    with pytest.raises(StreamError, match="simplestreams"):
        product_lists(data)


_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=6,
)


@given(field=st.sampled_from([*product(), "versions.items", "versions.items.sha256"]), value=_JSON)
def test_any_value_anywhere_is_an_image_or_none(field: str, value: Any) -> None:
    one = product()
    if "." in field:
        version = one["versions"]["20260101_05:24"]
        if field.endswith("items"):
            version["items"] = value
        else:
            version["items"]["root.squashfs"]["sha256"] = value
    else:
        one[field] = value
    for image in images(listing(one)):
        assert image.fingerprint in (A, B, D)
        assert all(isinstance(text, str) for text in image.properties.values())


def test_a_text_of_thousands_of_versions_is_there_once() -> None:
    """A few MiB were all of a machine's memory: each version had a description of its own."""
    version = product()["versions"]["20260101_05:24"]
    one = product(os="x" * 60_000, versions={f"20260101_{number:04}": version for number in range(500)})
    data = listing(one)
    tracemalloc.start()
    try:
        found = images(data)
        assert tracemalloc.get_traced_memory()[0] < 30_000_000
    finally:
        tracemalloc.stop()
    assert len(found) == 1500
    assert len(found[0].properties["description"]) > 60_000


def test_too_many_images_and_names(monkeypatch: pytest.MonkeyPatch) -> None:
    assert images(listing(product(aliases="a," * 40_000))) == []
    monkeypatch.setattr(simplestreams, "_IMAGES_MAX", 21)  # one has three images, two of which have four names
    assert len(images(listing(product()))) == 3
    with pytest.raises(StreamError, match="too many images"):
        images(listing(product(), product()))
