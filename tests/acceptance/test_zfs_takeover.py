"""High availability on ZFS (Debian's zfs-fuse): an instance and its attached volume outlive their server, and go home by differences."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from zfs_kit import answering

from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.counting import end_zpools, power_cut

pytestmark = pytest.mark.may_skip


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[LabCluster]:
    with answering(tmp_path), contextlib.ExitStack() as end:
        made = LabCluster.in_namespaces(3, prefix="azt")
        end.callback(made.destroy)
        end.callback(end_zpools, made.members, "azt")
        made.form()
        made.wait_until_healthy()
        yield made


@pytest.mark.timeout(400)
def test_an_attached_volume_follows_on_zfs(lab: LabCluster, incus_on, unified) -> None:
    one, two, _ = lab.members
    incus = incus_on(one)
    incus("image", "import", str(unified), "--alias", "tiny")
    for member in lab.members:
        incus(
            "storage", "create", "z", "zfs", "--target", member.name, "size=300MiB", f"zfs.pool_name=azt{member.name}"
        )
    incus("storage", "create", "z", "zfs")
    # zfs-fuse maps no owners
    incus("init", "tiny", "db", "--target=m2", "-s", "z", "-c", "user.actors.ha=auto", "-c", "security.privileged=true")
    incus("storage", "volume", "create", "z", "data", "--target", "m2")
    incus("config", "device", "add", "db", "data", "disk", "pool=z", "source=data", "path=/data")
    incus("start", "db")

    def write(text: str) -> None:
        """Return once a copy has it."""
        incus("exec", "db", "--", "sh", "-c", f"echo {text} >> /data/file; echo {text} >> /file")
        written_s = time.monotonic()

        def copied() -> bool:
            age_s = time.monotonic() - written_s
            (row,) = one.client.get("/internal/ha")["instances"]
            return row["loss_s"] is not None and row["loss_s"] < age_s  # None until its owner has said

        wait_for(copied, "a copy of what was written", timeout_s=120, every_s=0.3)

    def runs_on(*members: str) -> bool:
        return incus("list", "db", "-f", "csv", "-c", "sL").strip() in [f"RUNNING,{member}" for member in members]

    write("1")
    incus("storage", "volume", "snapshot", "create", "z", "data", "s", "--target", "m2")
    incus("snapshot", "create", "db", "s")
    write("2")
    power_cut(two)
    (two.directory / "storage-pools/z/custom/default_data/file").write_text("not copied")
    wait_for(lambda: runs_on("m1", "m3"), "the instance runs elsewhere", timeout_s=90, every_s=0.3)
    assert incus("exec", "db", "--", "cat", "/file", "/data/file").split() == ["1", "2"] * 2
    two.start()
    wait_for(lab.healthy, "m2 is back", timeout_s=60)
    write("3")
    wait_for(
        lambda: "data.lost-" in incus("storage", "volume", "list", "z"), "what m2 had written is kept", timeout_s=60
    )
    incus("cluster", "restore", "m2", "--force")
    assert runs_on("m2")
    assert incus("exec", "db", "--", "cat", "/file", "/data/file").split() == ["1", "2", "3"] * 2
    write("4")
    incus("stop", "db", "--force")
    incus("storage", "volume", "snapshot", "restore", "z", "data", "s", "--target", "m2")
    incus("start", "db")
    write("5")
    power_cut(two)
    wait_for(lambda: runs_on("m1", "m3"), "the instance runs elsewhere", timeout_s=90, every_s=0.3)
    assert incus("exec", "db", "--", "cat", "/data/file").split() == ["1", "5"]
