"""A clean stop of real containers, with inits that listen at once, late and never."""

from __future__ import annotations

import pytest
from drivers_kit import Machine

from incus_actors.drivers.base import RunStatus, StopTimeoutError

pytestmark = pytest.mark.real


async def test_a_clean_stop_tells_init(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-clean")
    inittab = spec.rootfs / "etc/inittab"
    inittab.write_text(inittab.read_text().replace("::shutdown:/bin/true", "::shutdown:/bin/touch /stopped"))
    await driver.start(spec)
    await driver.stop(spec, timeout_s=30)  # at once after the start: init may not listen yet
    assert (spec.rootfs / "stopped").exists()


async def test_a_clean_stop_reaches_an_init_that_listens_late(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-late")
    init = spec.rootfs / "sbin/init"
    init.unlink()
    init.write_text("#!/bin/sh\nsleep 1.3\ntrap 'touch /stopped; exit' PWR\nsleep 60 & wait\n")
    init.chmod(0o755)
    await lxc_machine.driver.start(spec)
    await lxc_machine.driver.stop(spec, timeout_s=10)
    assert (spec.rootfs / "stopped").exists()


async def test_a_clean_stop_times_out_with_the_words_of_incus(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-stubborn")
    init = spec.rootfs / "sbin/init"
    init.unlink()
    init.write_text("#!/bin/sh\ntrap '' PWR TERM\nwhile true; do sleep 60; done\n")
    init.chmod(0o755)
    await driver.start(spec)
    with pytest.raises(
        StopTimeoutError, match=r'^Failed shutting down instance, status is "Running": context deadline exceeded$'
    ):
        await driver.stop(spec, timeout_s=0.2)
    assert driver.status(spec) is RunStatus.RUNNING
    assert (await lxc_machine.run(spec, "true"))[0] == 0
    await driver.stop(spec, force=True)
