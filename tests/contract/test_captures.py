"""What a real Incus 6.0.4 answered to the stock client's requests, asked of a cluster of ours."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from recorded_kit import recording
from replay import Player, differences, normalised, replay

from incus_actors.security.certificates import make_certificate
from incus_actors.testing.images.image_server import ImageServer
from incus_actors.testing.images.tiny_image import TinyImage
from incus_actors.testing.lab import debris
from incus_actors.testing.lab.cluster import LabCluster
from incus_actors.testing.lab.network import BRIDGE_ADDRESS

#: Commands that leave the cluster as it was, or whose objects no other one looks at; in this order.
COMMANDS = [
    "cluster-list-3",
    "cluster-list-json",
    "cluster-show",
    "cluster-show-missing",
    "cluster-info",
    "cluster-get",
    "cluster-add-dup",
    "cluster-edit-bad-roles",
    "cluster-set-bad",
    "cluster-set-badvalue",
    "cluster-group-list",
    "cluster-group-show-missing",
    "cluster-group-delete-default",
    "cluster-remove-missing",
    "cluster-rename",
    "cluster-rename-exists",
    "cluster-rename-back",
    "cluster-role-remove-notset",
    "config-set-badkey",
    "config-set-badval",
    "config-show",
    "config-get",
    "config-get-target",
    "config-show-target",
    "config-trust-list",
    "config-trust-remove-missing",
    "config-trust-list-tokens",
    "sql-global",
    "sql-global-error",
    "sql-global-sync",
    "sql-global-update",
    "sql-global-stdin",
    "sql-local",
    "sql-local-config",
    "sql-global-schema",
    "profile-list",
    "profile-create",
    "profile-show",
    "profile-create-dup",
    "profile-set",
    "profile-get",
    "profile-unset",
    "profile-copy",
    "profile-rename",
    "project-list",
    "project-create",
    "project-show",
    "project-set",
    "project-get",
    "project-info",
    "project-switch-missing",
    "operation-list",
    "operation-show-missing",
    "warning-list",
    "storage-list",
    "network-list",
    "delete-missing",
    "exec-missing",
    "launch-noimage",
    "info-clustered",
    "info-target",
]


#: The same for images: they name the one that was recorded, as `testimage` and by its fingerprint.
IMAGE_COMMANDS = [
    "image-list",
    "image-list-json",
    "image-list-filter",
    "image-info",
    "image-show",
    "image-alias-list",
    "image-alias-create",
    "image-alias-rename",
    "image-alias-delete",
    "image-edit",
    "image-set-property",
    "image-get-property",
    "image-copy-local",
    "image-list-nodes",
    "image-refresh",
    "image-delete-missing",
]
RECORDED_SPLIT = "b017102428fbe44e9224a81b49de85608de49b0ecb9776657a285ea80531b744"
RECORDED_SNAPSHOT = "4153c37547a34c875c84870fa050790893e8ad619ba555f1b911b45abba744eb"
RECORDED_IMAGE = "22735f6799deb783ae28fe0783428f062b107f8bbe197d32e0e6c04ac7a6a7cd"


#: A day with instances, each command on what those before have left. Not among them: what we do and Incus refused (to pause, to copy or
#: move one that runs), an import under a name that is taken (we refuse it sooner), and what goes over websockets or SFTP.
INSTANCE_COMMANDS = """
launch-target launch-target2 launch-badtarget launch-badgroup init init-empty launch-dup list-json list-fast
info-instance-remote config-show-expanded start-again restart stop-force stop-again start delete-running rename-running
rename config-set-instance config-set-instance-bad config-device-add config-device-set config-device-remove
config-device-override config-edit-instance snapshot-create snapshot-create-dup snapshot-create-expiry snapshot-list
snapshot-show snapshot-restore snapshot-rename snapshot-delete snapshot-delete-missing info-instance-snap exec-stopped
file-missing-instance copy copy-instance-only copy-target copy-snapshot copy-refresh move-target-rename move-rename
move-group export import rebuild del-imp config-template-list config-metadata-show
""".split()  # noqa: SIM905 - a list would take a line for each


#: What a member is asked to fetch from a server whose certificate nobody knows.
STREAM_COMMANDS = ["image-copy-simplestreams", "launch-simplestreams"]


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCluster]:
    lab = LabCluster.in_namespaces(3, prefix="acc")
    try:
        lab.form()
        lab.wait_until_healthy()
        yield lab
    finally:
        directory = lab.directory
        lab.destroy()
        if directory is not None:
            debris.remove(directory)


@pytest.fixture(scope="module")
def player(lab: LabCluster) -> Player:
    return Player(lab.members[0].directory / "unix.socket")


@pytest.mark.parametrize("command", COMMANDS)
def test_replay(command: str, player: Player) -> None:
    assert replay(recording(command), player) == []


@pytest.fixture(scope="module")
def image(player: Player, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Import an image as `testimage`; return its fingerprint."""
    data = TinyImage().write_unified(tmp_path_factory.mktemp("image") / "image", compression="xz").read_bytes()
    _, _, answer = player.transfer("POST", "/1.0/images", data, {"Content-Type": "application/octet-stream"})
    fingerprint = str(player.ended(json.loads(answer)["metadata"]["id"])["metadata"]["fingerprint"])
    alias = {"name": "testimage", "target": fingerprint}
    assert player.send("POST", "/1.0/images/aliases", alias, if_match=False)[0] == 201
    return fingerprint


@pytest.mark.parametrize("command", IMAGE_COMMANDS)
def test_replay_of_images(command: str, player: Player, image: str) -> None:
    text = json.dumps(recording(command))
    text = text.replace("split1", "testimage").replace(RECORDED_SPLIT, image)
    text = text.replace(RECORDED_IMAGE, image).replace(RECORDED_IMAGE[:12], image[:12])
    assert replay(json.loads(text), player) == []


def test_replay_of_imports_and_exports(player: Player, image: str, tmp_path: Path) -> None:
    whole = TinyImage(variant="uni2").write_unified(tmp_path / "whole", compression="xz").read_bytes()
    assert replay(recording("image-import-unified"), player, whole) == []
    assert replay(recording("image-import-unified-dup"), player, whole) == []
    assert replay(recording("image-import-garbage"), player) == []
    split = recording("image-import-split")
    boundary = split["exchanges"][1]["headers"]["Content-Type"].partition("boundary=")[2]
    parts = TinyImage(variant="split1").write_split(tmp_path / "metadata", tmp_path / "rootfs", compression="xz")
    form = b"".join(
        f'--{boundary}\r\nContent-Disposition: form-data; name="{path.name}"; filename="{path.name}"\r\n'.encode()
        + b"Content-Type: application/octet-stream\r\n\r\n"
        + path.read_bytes()
        + b"\r\n"
        for path in parts
    )
    assert replay(split, player, form + f"--{boundary}--\r\n".encode()) == []
    fingerprint = hashlib.sha256(b"".join(path.read_bytes() for path in parts)).hexdigest()
    assert replay(named(recording("image-export-split"), RECORDED_SPLIT, fingerprint), player) == []
    assert replay(named(recording("image-export"), RECORDED_IMAGE, image), player) == []


def test_replay_of_instances(player: Player, image: str) -> None:
    found = {}
    for command in (*INSTANCE_COMMANDS, "publish", "publish-snapshot"):
        recorded = named(named(recording(command), RECORDED_IMAGE, image), '"pool": "local"', '"pool": "default"')
        recorded = named(recorded, 'filename="', 'filename=backup0"')  # Incus leaves the name out
        found[command] = replay(recorded, player, player.fetched)
    assert not (wrong := [f"{command}: {one}" for command, told in found.items() for one in told]), "\n".join(wrong)
    _, alias = player.send("GET", "/1.0/images/aliases/pub2", None, if_match=False)
    assert replay(named(recording("image-delete-alias"), RECORDED_SNAPSHOT, alias["metadata"]["target"]), player) == []
    assert player.send("GET", "/1.0/images/aliases/pub2", None, if_match=False)[0] == 404


@pytest.mark.parametrize("command", STREAM_COMMANDS)
def test_replay_of_unknown_image_servers(command: str, lab: LabCluster, player: Player, tmp_path: Path) -> None:
    assert lab.network is not None
    for name, text in zip(("crt", "key"), make_certificate("images"), strict=True):
        (tmp_path / name).write_text(text)
    address = f"{lab.network.subnet}.{BRIDGE_ADDRESS}"
    with ImageServer(tmp_path, host=address, certificate=tmp_path / "crt", key=tmp_path / "key") as server:
        assert replay(named(recording(command), "https://10.67.0.254:9555", server.url), player) == []


def named(recorded: dict[str, Any], theirs: str, ours: str) -> dict[str, Any]:
    """Return a recording in which something has the name that it has here."""
    return dict(json.loads(json.dumps(recorded).replace(theirs, ours)))


def test_shapes_are_compared_field_by_field() -> None:
    recorded = {"name": "a", "count": 1, "config": {"x": "1"}, "list": [{"k": 1}], "gone": None}
    assert differences(recorded, {"name": "b", "count": 2.0, "config": {"y": "2"}, "list": [], "gone": []}) == []
    assert differences(recorded, {"name": 1, "count": 1, "config": {}, "list": [{"z": 1}], "gone": None}) == [
        ".list[].k: missing",
        ".list[].z: not in Incus",
        ".name: str became int",
    ]
    assert differences({"a": 1}, {"b": 1}) == [".a: missing", ".b: not in Incus"]


def test_values_of_another_machine_do_not_matter() -> None:
    one = "No heartbeat for x (2026-11-21 01:21:57.19 +0000 UTC) 10.67.0.1:8443 481575ba-8574-47b8-9578-006a7d9aa362"
    other = "No heartbeat for x (2027-01-01 00:00:00.5 +0000 UTC) 10.1.2.3:8443 581575ba-8574-47b8-9578-006a7d9aa362"
    assert normalised(one) == normalised(other)
    assert normalised("a") != normalised("b")
