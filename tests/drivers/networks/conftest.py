"""The network driver in a namespace of its own, and the dnsmasq of one bridge."""

from __future__ import annotations

import pytest
from netns_kit import namespace, open_directory

from incus_actors.drivers.networks.bridge import NetworkDriver

from .bridge_kit import spec


@pytest.fixture
async def driver():
    with namespace(), open_directory() as directory:
        found = NetworkDriver(directory)
        yield found
        for name in await found.made():
            await found.remove(name)
        await found.close()


@pytest.fixture
async def process(driver):
    await driver.ensure(spec())
    found = driver.process("br0")
    yield found
    await found.stop()
