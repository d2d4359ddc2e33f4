"""What goes on without a certificate ends with the certificate that began it."""

from __future__ import annotations

import asyncio

from incus_actors.daemon.lost_rights import REASON, end_in_projects, end_operations
from incus_actors.gateway.events.hub import EventHub
from incus_actors.gateway.operations import Operation, Operations
from incus_actors.model.caller import Caller


async def test_tokens_and_transfers_end_with_the_rights_of_who_asked_for_them() -> None:
    operations = Operations(EventHub(location=lambda: "one"), member_id=lambda: 1, location=lambda: "one")

    def begun(name: str, *, may_cancel: bool = False, is_open: bool = False) -> Operation:
        caller = Caller("tls", name, "", projects=frozenset({"a", "deleted"}), trusted=True)
        operation = operations.create(
            kind="task",
            description="",
            project="a",
            run=lambda _: asyncio.sleep(60),
            may_cancel=may_cancel,
            caller=caller,
        )
        operation.open_to_others = is_open
        return operation

    token, transfer = begun("revoked", may_cancel=True), begun("revoked", is_open=True)
    going_on = [begun("revoked"), begun("other", is_open=True)]
    end_operations(operations, lambda one: one.username == "revoked" or one.may_use("deleted"), {"a"})
    assert await token.wait(5)
    assert await transfer.wait(5)
    assert (token.err, transfer.err) == (REASON, REASON)
    assert operations.running() == going_on
    await operations.stop()


async def test_a_tenants_operations_end_with_their_project() -> None:
    """A publication that waited made a public image of the instance of who had got the name."""
    operations = Operations(EventHub(location=lambda: "one"), member_id=lambda: 1, location=lambda: "one")
    tenant = Caller("tls", "ab", "", projects=frozenset({"a", "b"}), trusted=True)
    ended, *going_on = (
        operations.create(kind="task", description="", project=project, run=lambda _: asyncio.sleep(60), caller=caller)
        for project, caller in (("a", tenant), ("b", tenant), ("a", Caller("unix", "root", "@", trusted=True)))
    )
    end_in_projects(operations, {"a"})
    assert await ended.wait(5)
    assert operations.running() == going_on
    await operations.stop()
