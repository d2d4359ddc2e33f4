"""Networks over a cluster: each member makes its own share, or nobody does. The texts are those of a real Incus 6.0.4."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from service_kit import wait_for_members

from incus_actors.errors import (
    BadRequestError,
    ConflictError,
    MemberError,
    NotFoundError,
)
from incus_actors.model.phases import Phase
from incus_actors.model.resources import NetworkPut
from incus_actors.state.transactions import networks as transactions
from incus_actors.tasks import spawn

from .network_changes_kit import PLAIN, create, get, member_did, row, settled, text_of

# -- two phases ---------------------------------------------------------------------------------------------------


async def test_the_texts_of_the_first_phase(two):
    assert await text_of(create(two, target="zz", config={}), NotFoundError) == "Cluster member not found"
    await create(two, target="node1", config={})
    assert await text_of(create(two, target="node1", config={}), ConflictError) == (
        'Network "br0" is already defined on member "node1"'
    )
    assert await text_of(create(two, target="node2"), BadRequestError) == (
        'Config key "ipv4.address" may not be used as member-specific key'
    )
    assert await text_of(create(two, target="node2", config={}, kind="macvlan"), MemberError) == (
        "Requested network type doesn't match type in existing database record"
    )
    assert (get(two).status, get(two).config, get(two).locations) == ("Pending", {}, ["node1"])
    assert (get(two, target="node1").status, get(two, target="node2").status) == ("Pending", "Unknown")
    wrong = create(two, "half", target="node1", config={"parent": "x1"})
    assert await text_of(wrong, BadRequestError) == 'Invalid option for network "half" option "parent"'
    assert two.machine.there == {}
    await settled(lambda: two.machine.warm > 0)


async def test_the_texts_of_the_second_phase(two):
    assert await text_of(create(two, kind="macvlan", config={}), MemberError) == (
        "Network not pending on any node (use --target <node> first)"
    )
    await create(two, target="node1", config={})
    assert await text_of(create(two, config={}), MemberError) == "Network not defined on nodes: node2"
    await create(two, target="node2", config={"bridge.external_interfaces": "x1"})
    assert await text_of(create(two, config={"bridge.external_interfaces": "x"}), MemberError) == (
        'Config key "bridge.external_interfaces" is cluster member specific'
    )
    assert await text_of(create(two, config={}, kind="macvlan"), MemberError) == (
        'Requested network type "macvlan" doesn\'t match type in existing database record "bridge"'
    )
    assert await text_of(create(two, config={"foo": "x"}), MemberError) == (
        'Invalid option for network "br0" option "foo"'
    )
    assert await text_of(create(two), MemberError) == "peer node 10.0.0.2:8443 is down"
    assert get(two).status == "Pending"
    put = NetworkPut(config={})
    assert await text_of(two.services.network_changes.update("default", "br0", put), BadRequestError) == (
        "Cannot update network global config when not in created state"
    )


async def pending(two):
    for name in ("node1", "node2"):
        await create(two, target=name, config={})
    two.online.add(2)


async def test_a_network_over_two_members(two):
    await pending(two)
    making = spawn(create(two), name="in the background")
    await settled(lambda: row(two).members[1] == 1)
    assert get(two).status == "Pending"
    await member_did(two, transactions.made(row(two).id, 2))
    await making
    assert (get(two).status, get(two).config) == ("Created", PLAIN)
    assert await text_of(create(two), MemberError) == "The network is already created"
    assert await text_of(create(two, target="node1", config={}), MemberError) == "Network is not in pending state"
    assert await text_of(two.services.network_changes.rename("default", "br0", "br1"), BadRequestError) == (
        "Renaming clustered network not supported"
    )


async def test_a_failure_elsewhere_is_undone_here(two):
    await pending(two)
    making = spawn(create(two), name="in the background")
    await settled(lambda: row(two).members[1] == 1)
    await member_did(two, transactions.failed(row(two).id, "br0", 2, 3, 'Parent interface "nope" not found'))
    await settled(lambda: row(two).members == {1: 0, 2: 5})
    assert (get(two).status, two.machine.there) == ("Errored", {})
    await member_did(two, transactions.undone(row(two).id, 2))
    text = await text_of(making, MemberError)
    assert text == 'failed to notify peer 10.0.0.2:8443: Parent interface "nope" not found'
    assert (get(two).status, get(two).config) == ("Pending", {})
    again = spawn(create(two), name="in the background")
    await settled(lambda: row(two).members[1] == 1)
    await member_did(two, transactions.made(row(two).id, 2))
    await again
    assert get(two).status == "Created"


async def test_our_own_failure_is_told_before_that_of_another_member(two):
    await pending(two)
    shares, seen = two.services.network_changes._shares, row(two)
    errors = {member: {transactions.ERROR_KEY: f"no {member}"} for member in (1, 2)}
    creating, errored = Phase.CREATING, Phase.ERRORED
    shares._check_failed(replace(seen, members={1: creating, 2: errored}, local=errors))  # ours is yet to come
    with pytest.raises(MemberError, match=r"^no 1$"):
        shares._check_failed(replace(seen, members={2: errored, 1: errored}, local=errors))


async def test_a_silent_member_ends_the_creation(two, monkeypatch):
    await pending(two)
    wait_for_members(monkeypatch, 0.1)
    assert await text_of(create(two), MemberError) == "peer node 10.0.0.2:8443 is down"
    assert row(two).members == {1: 0, 2: 5}  # what it has to undo when it is back
    assert two.machine.there == {}
    await member_did(two, transactions.undone(row(two).id, 2))
    assert get(two).status == "Pending"


async def test_one_step_over_two_members(two):
    assert await text_of(create(two), MemberError) == "peer node 10.0.0.2:8443 is down"
    assert row(two) is None
    two.online.add(2)
    making = spawn(create(two), name="in the background")
    await settled(lambda: row(two) is not None and row(two).members[1] == 1)
    await member_did(two, transactions.made(row(two).id, 2))
    await making
    assert (get(two).status, get(two).config) == ("Created", PLAIN)


async def test_one_step_that_fails_leaves_no_row(two):
    two.online.add(2)
    making = spawn(create(two), name="in the background")
    await settled(lambda: row(two) is not None and row(two).members[1] == 1)
    await member_did(two, transactions.failed(row(two).id, "br0", 2, 3, "no"))
    await settled(lambda: row(two).members == {2: 4})
    await member_did(two, transactions.removed(row(two).id, 2))
    assert await text_of(making, MemberError) == "failed to notify peer 10.0.0.2:8443: no"
    assert (row(two), two.machine.there) == (None, {})


async def created(two):
    two.online.add(2)
    making = spawn(create(two), name="in the background")
    await settled(lambda: row(two) is not None and row(two).members[1] == 1)
    await member_did(two, transactions.made(row(two).id, 2))
    await making


async def test_changes_of_one_member(two):
    await created(two)
    two.online.discard(2)
    changes = two.services.network_changes
    whole = {**get(two, target="node2").config, "bridge.external_interfaces": "x1"}
    await changes.update("default", "br0", NetworkPut(config=whole), target="node2")
    assert get(two, target="node2").config == {**PLAIN, "bridge.external_interfaces": "x1"}
    assert (get(two).config, get(two, target="node1").config) == (PLAIN, PLAIN)
    for config, target, text in (
        ({"user.x": "y"}, "node2", 'Config key "user.x" may not be used as member-specific key'),
        (
            {"bridge.external_interfaces": "y"},
            None,
            'Config key "bridge.external_interfaces" is cluster member specific',
        ),
    ):
        change = changes.update("default", "br0", NetworkPut(config=config), target=target, patch=True)
        assert await text_of(change, BadRequestError) == text
    await changes.update("default", "br0", NetworkPut(config={**PLAIN, "ipv4.nat": "true"}))
    assert two.machine.there["br0"].config["ipv4.nat"] == "true"
    assert get(two, target="node2").config["bridge.external_interfaces"] == "x1"


async def test_nothing_is_removed_while_the_links_of_a_member_are_away(two, monkeypatch):
    await created(two)
    shares = two.services.network_changes._shares
    consensus = shares._consensus

    def status():
        return SimpleNamespace(member_id=consensus.status().member_id, peers=[SimpleNamespace(id=2, link=False)])

    monkeypatch.setattr(shares, "_consensus", SimpleNamespace(status=status))  # the member was killed a moment ago
    assert await text_of(two.services.network_changes.delete("default", "br0"), MemberError) == (
        "peer node 10.0.0.2:8443 is down"
    )
    assert (get(two).status, get(two).locations) == ("Created", ["node1", "node2"])


async def test_what_is_only_pending_needs_no_member_to_be_deleted(two):
    await pending(two)
    two.online.discard(2)
    await two.services.network_changes.delete("default", "br0")
    assert row(two) is None
    assert two.database.scalar("SELECT COUNT(*) FROM networks_config") == 0


async def test_deletion_over_two_members(two):
    await created(two)
    two.online.discard(2)
    assert await text_of(two.services.network_changes.delete("default", "br0"), MemberError) == (
        "peer node 10.0.0.2:8443 is down"
    )
    assert get(two).status == "Created"
    two.online.add(2)
    deleting = spawn(two.services.network_changes.delete("default", "br0"), name="in the background")
    await settled(lambda: row(two).members == {2: 4})
    await member_did(two, transactions.removed(row(two).id, 2))
    await deleting
    assert row(two) is None
