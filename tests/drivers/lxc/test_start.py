"""Starts of real containers whose trees have what a backup can bring."""

from __future__ import annotations

import os
import shutil

import pytest
from drivers_kit import Machine
from msgspec.structs import replace

from incus_actors.drivers.base import DriverError

pytestmark = pytest.mark.real


async def test_a_pipe_in_the_place_of_a_mount_point_is_refused_and_the_remedy_helps(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-pipes")
    for name in ("dev", "proc", "sys"):
        shutil.rmtree(spec.rootfs / name)
        os.mkfifo(spec.rootfs / name)
        with pytest.raises(DriverError, match=f"its /{name} is not a directory"):
            await lxc_machine.driver.start(spec)
        (spec.rootfs / name).unlink()
    await lxc_machine.driver.start(spec)
    assert (await lxc_machine.run(spec, "ls", "/dev/null", "/proc/1", "/sys/kernel"))[0] == 0


@pytest.mark.parametrize("restricted", [False, True])
async def test_no_node_in_the_tree_of_a_tenant_is_opened(lxc_machine: Machine, restricted: bool) -> None:
    spec = replace(await lxc_machine.create("g1-nodes"), restricted=restricted)
    null = os.stat("/dev/null")  # which the group for devices allows
    os.mknod(spec.rootfs / "node", null.st_mode, null.st_rdev)
    await lxc_machine.driver.start(spec)
    assert ((await lxc_machine.run(spec, "cat", "/node"))[0] != 0) == restricted
