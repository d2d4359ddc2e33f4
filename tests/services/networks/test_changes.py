"""Networks: made, changed, renamed, deleted; alone and over a cluster. The texts are those of a real Incus 6.0.4."""

from __future__ import annotations

import asyncio
import ipaddress

import pytest
from service_kit import Seen

from incus_actors.drivers.networks.dnsmasq import Lease
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    MemberError,
    NotFoundError,
    PreconditionFailedError,
    UnavailableError,
)
from incus_actors.model.resources import NetworkPut
from incus_actors.services.networks.changes import editable

from .network_changes_kit import PLAIN, create, get, row, settled, text_of

# -- alone --------------------------------------------------------------------------------------------------------


async def test_a_network_is_made(kit):
    await create(kit, config={})
    made = get(kit)
    assert (made.type, made.status, made.locations, made.managed) == ("bridge", "Created", ["none"], True)
    assert made.config["ipv4.nat"] == made.config["ipv6.nat"] == "true"
    assert kit.machine.there["br0"].config == made.config
    assert kit.machine.served["br0"].hwaddr.startswith("10:66:6a:")


async def test_the_word_auto_is_never_stored(kit):
    await create(kit, config={"ipv4.address": "auto", "ipv6.address": "auto"})
    assert get(kit).config["ipv4.address"].endswith(".1/24")
    before = get(kit).config["ipv4.address"]
    await kit.services.network_changes.update("default", "br0", NetworkPut(config={"ipv4.address": "auto"}))
    assert get(kit).config["ipv4.address"] == before  # the same preseed again must not move it
    assert set(get(kit).config) == {"ipv4.address"}


@pytest.mark.parametrize(
    ("name", "kind", "config", "status", "text"),
    [
        ("", "", {}, 400, "No name provided"),
        ("a/b", "", {}, 400, "Network interface contains invalid characters"),
        ("br1", "foo", {}, 400, "Unknown driver"),
        ("br1", "", {"foo": "x"}, 500, 'Invalid option for network "br1" option "foo"'),
        ("br1", "", {"bridge.mtu": "x"}, 500, 'Invalid value for network "br1" option "bridge.mtu": Invalid MTU "x"'),
        ("br1", "macvlan", {}, 500, 'Invalid value for network "br1" option "parent": Required value'),
        ("br0", "", {}, 409, 'Network "br0" already exists'),
    ],
)
async def test_what_is_refused(kit, name, kind, config, status, text):
    await create(kit)
    calls = [call for call in kit.machine.calls if call != "look"]
    with pytest.raises(ApiError) as caught:
        await create(kit, name, config, kind)
    assert (caught.value.status, str(caught.value)) == (status, text)
    assert [call for call in kit.machine.calls if call != "look"] == calls  # whoever tidies up looks when it likes


async def test_networks_of_other_projects(kit):
    await kit.sql("INSERT INTO projects (id, name) VALUES (7, 'pr'), (8, 'ps')")
    await kit.sql("INSERT INTO projects_config (project_id, key, value) VALUES (7, 'features.networks', 'true')")
    assert await text_of(create(kit, project="pr"), BadRequestError) == (
        "Network type does not support non-default projects"
    )
    await create(kit, project="ps")
    assert get(kit).project == "default"
    assert await text_of(create(kit, project="no"), NotFoundError) == 'Failed to load project "no": Project not found'


async def test_the_address_of_a_member_is_refused(kit):
    await create(kit)
    await kit.become_clustered()
    await kit.add_member(2, "node2")
    await kit.sql("UPDATE nodes SET address = '10.60.0.2:8443' WHERE id = 2")
    calls = list(kit.machine.calls)
    put = NetworkPut(config={"ipv4.address": "10.60.0.1/24", "ipv6.address": "none"})
    assert await text_of(kit.services.network_changes.update("default", "br0", put), BadRequestError) == (
        'Invalid value for network "br0" option "ipv4.address": Subnet 10.60.0.0/24 holds the address 10.60.0.2 of'
        ' cluster member "node2"'
    )
    assert (get(kit).config, kit.machine.calls) == (PLAIN, calls)


async def test_a_change_that_cuts_a_member_off_is_taken_back_by_it(kit, monkeypatch):
    await create(kit)
    barrier = kit.consensus.read_barrier

    async def cut_off(**options):
        if kit.machine.there["br0"].config["ipv4.address"] == "10.51.0.1/24":
            raise UnavailableError("nobody answers")
        return await barrier(**options)

    monkeypatch.setattr(kit.consensus, "read_barrier", cut_off)
    put = NetworkPut(config={**PLAIN, "ipv4.address": "10.51.0.1/24"})
    text = await text_of(kit.services.network_changes.update("default", "br0", put), MemberError)
    assert "taken" in text
    await settled(lambda: get(kit).config == kit.machine.there["br0"].config == PLAIN)
    await kit.services.network_changes.update("default", "br0", NetworkPut(config={**PLAIN, "ipv4.nat": "true"}))
    assert kit.machine.there["br0"].config == {**PLAIN, "ipv4.nat": "true"}


async def test_no_network_hides_what_a_member_has_behind_another_interface(kit):
    kit.machine.elsewhere["eth1"] = [ipaddress.ip_network("10.70.0.0/16")]
    hiding = {"ipv4.address": "10.70.3.1/24", "ipv6.address": "none"}
    reason = '"ipv4.address": Subnet 10.70.3.0/24 overlaps with 10.70.0.0/16 of interface "eth1"'
    assert (await text_of(create(kit, config=hiding), ApiError)).endswith(reason)
    await settled(lambda: row(kit) is None)
    await create(kit)
    change = kit.services.network_changes.update("default", "br0", NetworkPut(config=hiding))
    assert (await text_of(change, ApiError)).endswith(reason)
    await settled(lambda: get(kit).config == kit.machine.there["br0"].config == PLAIN)
    kit.machine.elsewhere["eth1"] = [ipaddress.ip_network("10.50.0.0/16")]  # came later: what is there stays
    await kit.services.network_changes.update("default", "br0", NetworkPut(config={**PLAIN, "ipv4.nat": "true"}))
    assert kit.machine.there["br0"].config == {**PLAIN, "ipv4.nat": "true"}


async def test_addresses_that_meet_are_refused(kit):
    await create(kit)
    text = await text_of(create(kit, "br1", {"ipv4.address": "10.50.0.9/16", "ipv6.address": "none"}), MemberError)
    assert text.endswith('"ipv4.address": Subnet 10.50.0.0/16 overlaps with 10.50.0.0/24 of network "br0"')
    assert row(kit, "br1") is None
    await create(kit, "br1", {"ipv4.address": "10.51.0.1/24", "ipv6.address": "none"})
    change = kit.services.network_changes.update("default", "br1", NetworkPut(config=PLAIN))
    assert "overlaps" in await text_of(change, BadRequestError)


async def test_two_at_once_never_get_one_subnet(kit):
    same = {"ipv4.address": "10.60.0.1/24", "ipv6.address": "none"}
    results = await asyncio.gather(*(create(kit, f"br{i}", same) for i in range(4)), return_exceptions=True)
    assert sum(result is None for result in results) == 1
    assert all("overlaps" in str(result) for result in results if result is not None)


async def test_what_the_machine_refuses_leaves_nothing(kit):
    kit.machine.broken["br0"] = 'Network interface "br0" already exists'
    assert await text_of(create(kit), MemberError) == 'Network interface "br0" already exists'
    await settled(lambda: row(kit) is None)
    kit.machine.broken.clear()
    kit.machine.mute["br0"] = "The DNS and DHCP service exited prematurely: exit status 1"
    assert "exited prematurely" in await text_of(create(kit), MemberError)
    await settled(lambda: row(kit) is None)
    assert kit.machine.there == {}
    kit.machine.mute.clear()
    await create(kit)
    assert get(kit).status == "Created"


async def test_parents(kit):
    await create(kit, "mv", {"parent": "eth9"}, "macvlan")
    await create(kit, "mv1", {"parent": "eth9"}, "macvlan")
    text = await text_of(create(kit, "ph", {"parent": "eth9"}, "physical"))
    assert text == 'Parent interface "eth9" in use by another network'
    await create(kit, "ph", {"parent": "eth8"}, "physical")
    assert kit.services.networks.get("default", "mv").config == {"parent": "eth9"}
    await create(kit)
    await create(kit, "mv2", {"parent": "br0"}, "macvlan")
    assert get(kit).used_by == ["/1.0/networks/mv2"]


async def test_updates(kit):
    await create(kit)
    changes = kit.services.network_changes
    seen = editable(get(kit))
    await changes.update("default", "br0", NetworkPut(config={**PLAIN, "ipv4.nat": "true"}, description="d"))
    assert (get(kit).config, get(kit).description) == ({**PLAIN, "ipv4.nat": "true"}, "d")
    assert kit.machine.there["br0"].config["ipv4.nat"] == "true"
    with pytest.raises(PreconditionFailedError):
        await changes.update("default", "br0", NetworkPut(config=PLAIN), expect=Seen(seen))
    await changes.update("default", "br0", NetworkPut(config={"bridge.mtu": "1400"}), patch=True)
    assert (get(kit).config["bridge.mtu"], get(kit).description) == ("1400", "d")
    for config, text in (
        ({"foo": "x"}, 'Invalid option for network "br0" option "foo"'),
        ({"foo": ""}, 'Invalid option for network "br0" option "foo"'),
        ({"bridge.mtu": "x"}, 'Invalid value for network "br0" option "bridge.mtu": Invalid MTU "x"'),
        ({"volatile.actors.error": "x"}, 'Invalid option for network "br0" option "volatile.actors."'),
    ):
        assert await text_of(changes.update("default", "br0", NetworkPut(config=config)), BadRequestError) == text
    missing = changes.update("default", "nope", NetworkPut())
    assert await text_of(missing, NotFoundError) == "Failed loading network: Network not found"


async def test_a_change_that_the_machine_refuses_goes_back(kit):
    await create(kit)
    kit.machine.broken["br0"] = "Only unconfigured network interfaces can be bridged"
    change = NetworkPut(config={**PLAIN, "bridge.external_interfaces": "eth9"})
    text = await text_of(kit.services.network_changes.update("default", "br0", change), MemberError)
    assert text == "Only unconfigured network interfaces can be bridged"
    assert get(kit).config == PLAIN


async def test_renames(kit):
    await create(kit)
    await create(kit, "br1", {"ipv4.address": "none", "ipv6.address": "none"})
    changes = kit.services.network_changes
    for name, new, text in (
        ("nope", "x1", "Failed loading network: Network not found"),
        ("br0", "", "New network name not provided"),
        ("br0", "a/b", "Network interface contains invalid characters"),
        ("br0", "br1", 'Network "br1" already exists'),
        ("br0", "lo", 'Network interface "lo" already exists'),
    ):
        assert await text_of(changes.rename("default", name, new)) == text
    await changes.rename("default", "br0", "br9")
    assert set(kit.machine.there) == {"br1", "br9"}
    await kit.sql(
        "INSERT INTO profiles_devices (profile_id, name, type) VALUES (1, 'eth0', 1)",
        "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (1, 'network', 'br9')",
    )
    assert await text_of(changes.rename("default", "br9", "br8"), BadRequestError) == "Network is currently in use"
    assert await text_of(changes.delete("default", "br9"), BadRequestError) == "The network is currently in use"
    assert get(kit, "br9").used_by == ["/1.0/profiles/default"]


async def test_deletion(kit):
    await create(kit)
    await kit.services.network_changes.delete("default", "br0")
    assert (row(kit), kit.machine.there) == (None, {})
    assert await text_of(kit.services.network_changes.delete("default", "br0"), NotFoundError) == (
        "Failed loading network: Network not found"
    )


async def test_a_deletion_that_fails_can_be_repeated(kit):
    await create(kit)
    kit.machine.stuck.add("br0")
    assert await text_of(kit.services.network_changes.delete("default", "br0"), MemberError) == "br0 is stuck"
    assert get(kit).status == "Errored"
    kit.machine.stuck.clear()
    await kit.services.network_changes.delete("default", "br0")
    assert row(kit) is None


async def test_leases_and_allocations(kit):
    await create(kit, config={"ipv4.address": "10.50.0.1/24", "ipv4.nat": "true", "ipv6.address": "fd42::1/64"})
    await kit.add_instance("c1")
    await kit.sql(
        "INSERT INTO instances_config (instance_id, key, value)"
        " VALUES (1, 'volatile.eth0.hwaddr', '10:66:6a:b2:64:8e')",
        "INSERT INTO instances_devices (id, instance_id, name, type) VALUES (1, 1, 'eth0', 1)",
        "INSERT INTO instances_devices_config (instance_device_id, key, value)"
        " VALUES (1, 'network', 'br0'), (1, 'ipv4.address', '10.50.0.7')",
    )
    kit.machine.given["br0"] = [
        Lease("10.50.0.7", "10:66:6a:b2:64:8e", "c1"),
        Lease("10.50.0.99", "00:11:22:33:44:55", "guest"),
    ]
    leases = [
        (lease.hostname, lease.address, lease.type, lease.location)
        for lease in await kit.services.network_leases.leases("default", "br0")
    ]
    assert leases == [
        ("br0.gw", "10.50.0.1", "gateway", ""),
        ("br0.gw", "fd42::1", "gateway", ""),
        ("c1", "10.50.0.7", "static", "none"),
        ("c1", "fd42::1266:6aff:feb2:648e", "dynamic", "none"),
        ("guest", "10.50.0.99", "dynamic", "none"),
    ]
    allocations = await kit.services.network_leases.allocations(None)
    assert [(a.addresses, a.type, a.nat, a.used_by) for a in allocations] == [
        ("10.50.0.1/24", "network", True, "/1.0/networks/br0"),
        ("fd42::1/64", "network", False, "/1.0/networks/br0"),
        ("10.50.0.7/32", "instance", True, "/1.0/instances/c1"),
        ("fd42::1266:6aff:feb2:648e/128", "instance", False, "/1.0/instances/c1"),
    ]
    await kit.sql(
        "INSERT INTO projects (id, name, description) VALUES (7, 'p', '')",
        "INSERT INTO projects_config (project_id, key, value)"
        " VALUES (7, 'restricted', 'true'), (7, 'restricted.networks.access', 'other')",
    )
    assert await kit.services.network_leases.allocations(["p"]) == [], "nothing of networks that are closed to it"
    await kit.add_instance("twin", number=2)
    await kit.sql(
        "UPDATE instances SET project_id = 7, last_use_date = creation_date WHERE id = 2",
        "INSERT INTO instances_devices (id, instance_id, name, type) VALUES (2, 2, 'eth0', 1)",
        "INSERT INTO instances_devices_config (instance_device_id, key, value)"
        " VALUES (2, 'network', 'br0'), (2, 'hwaddr', '10:66:6a:b2:64:8e')",
    )
    kit.machine.given["br0"] = [Lease("10.50.0.8", "10:66:6a:b2:64:8e", "c1")]
    found = await kit.services.network_leases.leases("default", "br0")
    assert "10.50.0.8" in [lease.address for lease in found], "who names its MAC address doesn't get its lease"
    await create(kit, "mv", {"parent": "eth9"}, "macvlan")
    assert await text_of(kit.services.network_leases.leases("default", "mv"), MemberError) == "Not implemented"
