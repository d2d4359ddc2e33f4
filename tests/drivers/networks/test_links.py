"""Whoever waits for the kernel is a thread: root of any container can keep it from answering for seconds."""

from __future__ import annotations

import asyncio
import errno
import threading
from unittest.mock import MagicMock, Mock

import pytest
from pyroute2.netlink.exceptions import NetlinkError

from incus_actors.drivers.helpers.networks.network_links import Links
from incus_actors.drivers.networks import links


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Whether the event loop's own thread asked, each time."""
    found: list[bool] = []
    dump = links._dump

    def ask(*question):
        found.append(threading.current_thread() is threading.main_thread())
        return dump(*question)

    monkeypatch.setattr(links, "_dump", ask)
    return found


async def test_who_has_looked_is_answered_from_that_for_one_turn(asked: list[bool]) -> None:
    await links.look()
    assert "lo" in [link.name for link in links.links()]
    assert "127.0.0.1" in [address.address for address in links.addresses()]
    assert asked == [False, False]
    await asyncio.sleep(0)
    links.links()  # what was true then may not be any more
    assert asked == [False, False, True]


async def test_who_needs_only_addresses_doesnt_ask_for_more(asked: list[bool]) -> None:
    await links.look(only_addresses=True)
    assert links.addresses()
    assert asked == [False]
    assert links.links()  # nobody has looked for those
    assert asked == [False, True]


@pytest.mark.parametrize("late", ["get_links", "link"])
def test_an_interface_that_the_kernel_removes_first_is_removed(late: str) -> None:
    """That of a container that has ended: its routes and tables stayed, as nothing more was tidied up."""
    kernel = Mock(**{"link_lookup.return_value": [7], "get_links.return_value": [MagicMock(get_attr=lambda _: "ours")]})
    getattr(kernel, late).side_effect = NetlinkError(errno.ENODEV)
    assert Links(kernel).link_down({"name": "veth1", "mark": "ours"}) == {}
    getattr(kernel, late).assert_called_once()
