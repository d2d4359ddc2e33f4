"""What the driver forbids in restricted projects is refused when it is written, not at the next start."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest
from instance_kit import machines, served

from incus_actors.drivers.lxc.config import validate
from incus_actors.errors import BadRequestError
from incus_actors.model.instances import InstanceSource

from .test_limits import limit


async def test_a_list_that_lifts_our_rules_is_not_accepted(tmp_path, monkeypatch):
    config, source = {"security.syscalls.deny": "ioctl allow"}, InstanceSource(type="none")
    async with machines(tmp_path) as (machine,), served(machine) as api:
        monkeypatch.setattr(machine.driver, "validate", validate)
        await limit(machine, restricted="true")
        with pytest.raises(BadRequestError, match="forbidden in restricted projects"):
            await machine.create(config=config, source=source)
        await machine.create(source=source)
        assert "forbidden in restricted projects" in str(await api("PATCH", "/1.0/instances/c1", {"config": config}))


async def test_both_checks_of_the_driver_see_the_same_instance(tmp_path, monkeypatch):
    async with machines(tmp_path) as (machine,):
        monkeypatch.setattr(machine.driver, "validate", validated := Mock())
        monkeypatch.setattr(machine.driver, "check", checked := AsyncMock())
        await limit(machine, restricted="true")
        await machine.create(source=InstanceSource(type="none"))
        assert checked.call_args.args == validated.call_args.args
