"""The nics of an instance: names and addresses that are its alone, and the keys that remember them."""

from __future__ import annotations

import asyncio
import os

import pytest
from instance_kit import ignore, machines, until
from msgspec import structs

from incus_actors.actors.host import INSTANCES_PATH, Host
from incus_actors.actors.instances import live, nics
from incus_actors.actors.instances.instances import ActorFor
from incus_actors.actors.instances.messages import ProfilesChanged, Resume, Start, Stop
from incus_actors.actors.networks.specs import _hosts
from incus_actors.drivers.base import NetworkInterface, RunStatus
from incus_actors.drivers.instance_directories import has_yielded_name
from incus_actors.drivers.networks.dnsmasq import Lease
from incus_actors.errors import ApiError, BadRequestError
from incus_actors.model.instances import (
    InstancePatch,
    InstancePost,
    InstanceSnapshotsPost,
    InstanceSource,
    InstancesPost,
)
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        await one.add_image()
        yield one


async def actor(machine, name="c1"):
    instance_id = machine.database.scalar("SELECT id FROM instances WHERE name = ?", (name,))
    return await machine.server.actors.ref(INSTANCES_PATH).ask(ActorFor(instance_id), deadline_s=5)


@pytest.fixture
async def nics_machine(machine, monkeypatch):
    async def ready(*_):
        return None

    async def leases(*_):
        return [("10.0.0.3", "10:66:6a:ff:ff:ff", "stranger"), ("10.0.0.7", "", "")]

    machine.host.dhcp_leases = lambda _network: [
        Lease("10.0.0.3", "10:66:6a:ff:ff:ff", "stranger"),
        Lease("10.0.0.7", "", "", "00:02:00:00:ab:11:31:32"),
        Lease("fd42::7", "", "", "00:03:00:01:10:66:6a:ff:ff:ff"),
        Lease("fd42::8", "", "stranger", "00:02:00:00:ab:11:31:32"),
        Lease("fd42::9", "", "t", "00:02:00:00:ab:11:31:33"),
    ]
    monkeypatch.setattr(nics, "networks_ready", ready)
    monkeypatch.setattr(nics, "leases_here", leases)
    await machine.execute(
        "INSERT INTO networks (project_id, name, description, state, type) VALUES (1, 'b1', '', 1, 0)", topic="networks"
    )
    await machine.execute(
        "INSERT INTO networks_config (network_id, key, value) VALUES (1, 'ipv4.address', '10.0.0.1/24'),"
        " (1, 'ipv6.address', 'fd42::1/64'), (1, 'ipv6.dhcp.stateful', 'true')"
    )
    return machine


async def test_one_name_runs_once_on_a_bridge(nics_machine):
    """Of two projects: DNS has one place for it."""
    machine = nics_machine
    nic = {"type": "nic", "network": "b1"}
    await machine.create("c1", start=True, devices={"eth0": nic})
    await machine.execute("INSERT INTO projects (id, name, description) VALUES (2, 'other', '')", topic="projects")
    creator, source = machine.instances.creator, InstanceSource(type="image", alias="tiny")
    post = InstancesPost(name="c1", source=source, devices={"eth0": nic})
    await creator.create(creator.check("other", post), ignore)
    second = machine.database.scalar("SELECT id FROM instances WHERE project_id = 2")
    first = machine.database.scalar("SELECT id FROM instances WHERE project_id = 1")
    system = machine.server.actors
    one, other = [await system.ref(INSTANCES_PATH).ask(ActorFor(found), deadline_s=5) for found in (first, second)]
    taken = 'Failed start validation for device "eth0": Instance DNS name "c1" already used on network'
    with pytest.raises(BadRequestError, match=f"^{taken}$"):
        await other.ask(Start(), deadline_s=5)
    await one.ask(Stop(force=True), deadline_s=5)
    go_on = machine.driver.hold["start"] = asyncio.Event()
    starting = spawn(one.ask(Start(), deadline_s=20), name="start")  # at the same moment, one of the two does
    await until(lambda: machine.driver.calls[-1] == "start c1")
    with pytest.raises(BadRequestError, match=f"^{taken}$"):
        await other.ask(Start(), deadline_s=5)
    go_on.set()
    await starting
    await one.ask(Stop(force=True), deadline_s=5)
    await other.ask(Start(), deadline_s=5)
    assert machine.driver.running == {"other_c1": RunStatus.RUNNING}


async def test_a_namesake_keeps_nobody_down_who_ran_and_keeps_his_name(nics_machine):
    """So a tenant could keep a neighbour's instance from being taken over."""
    machine, devices = nics_machine, {"eth0": {"type": "nic", "network": "b1"}}
    await machine.create("web", start=True, devices=devices)
    comes = await actor(machine, "web")
    await comes.ask(Stop(force=True, keep_power=True), deadline_s=5)
    await machine.create("WEB", start=True, devices=devices)
    await comes.ask(Resume(), deadline_s=5)
    for one in (comes, await actor(machine, "WEB")):
        await one.ask(Stop(force=True), deadline_s=5)
        await one.ask(Start(), deadline_s=5)
    assert set(machine.driver.running) == {"web", "WEB"}
    records = [machine.host.record(number) for number in (1, 2)]
    lines = _hosts("b1", {}, records, {}, yielded=lambda one: has_yielded_name(machine.host.status_spec(one)))
    assert [line.split(",")[1][:4] for line in lines.values()] == ["mac-", "WEB"]


async def test_neither_capitals_nor_a_late_nic_take_a_name_in_dns(nics_machine):
    machine, devices = nics_machine, {"eth0": {"type": "nic", "network": "b1"}}
    await machine.create("web", start=True, devices=devices)
    await machine.create("WEB", start=True)
    with pytest.raises(ApiError, match='DNS name "WEB" already used'):
        await machine.instances.life.patch("default", "WEB", InstancePatch(devices=devices))


async def test_a_nic_that_is_being_plugged_in_has_its_name_already(nics_machine):
    machine, devices = nics_machine, {"eth0": {"type": "nic", "network": "b1"}}
    await machine.create("web", devices=devices)
    await machine.create("WEB", start=True)
    go_on = machine.driver.hold["update_devices"] = asyncio.Event()
    plugging = spawn(machine.instances.life.patch("default", "WEB", InstancePatch(devices=devices)), name="plug")
    await until(lambda: machine.driver.calls[-1] == "update_devices WEB")
    with pytest.raises(BadRequestError, match='DNS name "web" already used'):
        await (await actor(machine, "web")).ask(Start(), deadline_s=5)
    go_on.set()
    await plugging


async def test_a_nic_that_a_profile_could_not_give_is_not_given_as_the_instances_own(nics_machine):
    machine, nic = nics_machine, {"type": "nic", "network": "b1"}
    await machine.create("web", start=True, devices={"eth0": nic})
    await machine.create("WEB", start=True)
    await machine.execute(
        "INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (77, 1, 'eth0', 1)", topic="profiles"
    )
    await machine.execute(
        "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (77, 'network', 'b1')",
        topic="profiles",
    )
    with pytest.raises(ApiError, match='DNS name "WEB" already used'):
        await machine.instances.life.patch("default", "WEB", InstancePatch(devices={"eth0": {**nic, "name": "e0"}}))


async def test_a_tenants_machine_does_not_come_live_to_its_namesake(nics_machine, monkeypatch):
    machine = nics_machine
    await machine.create("web", start=True, devices={"eth0": {"type": "nic", "network": "b1"}})
    monkeypatch.setattr(Host, "is_restricted", lambda *_: True)
    coming = structs.replace(machine.host.record(machine.database.scalar("SELECT id FROM instances")), id=99)
    with pytest.raises(BadRequestError, match='DNS name "web" already used'):
        await live.take_in(machine.host, machine.server.actors, coming, None, None)


async def test_what_root_has_made_inside_names_nothing_on_the_host(nics_machine, monkeypatch):
    """His nic got the name of a neighbour's, who then didn't start."""
    machine = nics_machine
    await machine.create("c1", start=True, devices={"eth0": {"type": "nic", "network": "b1"}})
    record = machine.host.record(machine.database.scalar("SELECT id FROM instances"))
    forged = {"eth0": NetworkInterface("eth0", (), {}, "", "neighbour", 1500, "up", "broadcast")}
    monkeypatch.setattr(nics, "noted", lambda _: {"eth0": {"host_name": "own"}})
    assert nics.running_keys(machine.host, record, forged)["volatile.eth0.host_name"] == "own"


async def test_a_refreshed_copy_does_not_run_beside_the_one_whose_mac_address_it_has(nics_machine):
    machine = nics_machine
    for name in ("c1", "c2"):
        await machine.create(name, start=name == "c1", devices={"eth0": {"type": "nic", "network": "b1"}})
    mac = machine.config("c1")["volatile.eth0.hwaddr"]
    await machine.instances.life.patch("default", "c2", InstancePatch(config={"volatile.eth0.hwaddr": mac}))
    with pytest.raises(BadRequestError, match=f'"eth0": MAC address "{mac}" already defined on another NIC$'):
        await (await actor(machine, "c2")).ask(Start(), deadline_s=5)
    await (await actor(machine, "c1")).ask(Stop(force=True), deadline_s=5)
    await (await actor(machine, "c2")).ask(Start(), deadline_s=5)


async def test_one_whose_address_another_instance_has_does_not_start(nics_machine):
    machine = nics_machine
    nic = {"type": "nic", "network": "b1", "ipv4.address": "10.0.0.9"}
    await machine.create("c1", start=True, devices={"eth0": nic})
    await machine.create("c2", devices={"eth0": nic})
    with pytest.raises(BadRequestError) as refused:
        await (await actor(machine, "c2")).ask(Start(), deadline_s=5)
    assert str(refused.value) == (
        'Failed start validation for device "eth0": IP address "10.0.0.9" already defined on another NIC'
    )
    assert "c2" not in machine.driver.running
    life = machine.instances.life
    await life.patch("default", "c2", InstancePatch(devices={"eth0": {**nic, "ipv4.address": "10.0.0.8"}}))
    await (await actor(machine, "c2")).ask(Start(), deadline_s=5)
    with pytest.raises(ApiError, match=r'^Failed update validation for device "eth0": IP address "10.0.0.9" already'):
        await life.patch("default", "c2", InstancePatch(devices={"eth0": nic}))
    assert life.get("default", "c2").devices["eth0"]["ipv4.address"] == "10.0.0.8"


async def test_filtered_nics_get_addresses_of_their_own(nics_machine):
    machine = nics_machine
    nic = {"type": "nic", "network": "b1", "security.ipv4_filtering": "true"}
    await machine.create("c1", devices={"eth0": {**nic, "ipv4.address": "10.0.0.2"}})
    await machine.create("c2", start=True, devices={"eth0": nic})
    await machine.create("c3", start=True)
    await machine.instances.life.patch("default", "c3", InstancePatch(devices={"eth0": nic}))
    for name, address in (("c2", "10.0.0.4"), ("c3", "10.0.0.5")):
        assert machine.config(name)["volatile.eth0.last_state.ip_addresses"] == address
        instance_id = machine.database.scalar("SELECT id FROM instances WHERE name = ?", (name,))
        given = machine.host.spec(machine.host.record(instance_id)).devices["eth0"]
        assert given["ipv4.address"] == address
    await machine.instances.life.patch(
        "default", "c3", InstancePatch(devices={"eth0": {**nic, "security.ipv4_filtering": "false"}})
    )
    assert "volatile.eth0.last_state.ip_addresses" not in machine.config("c3")


async def test_a_nic_whose_network_has_changed_since_is_told_of_at_the_start(nics_machine):
    machine = nics_machine
    await machine.create("c1", devices={"eth0": {"type": "nic", "network": "b1", "ipv4.address": "10.0.0.9"}})
    await machine.execute(
        "UPDATE networks_config SET value = '10.7.0.1/24' WHERE key = 'ipv4.address'", topic="networks"
    )
    with pytest.raises(BadRequestError) as refused:
        await (await actor(machine, "c1")).ask(Start(), deadline_s=5)
    assert str(refused.value) == (
        'Failed start validation for device "eth0": Device IP address "10.0.0.9" not within network "b1" subnet'
    )


async def test_what_an_instance_of_another_member_has_is_in_nobodys_way(nics_machine):
    machine = nics_machine
    nic = {"type": "nic", "network": "b1", "ipv4.address": "10.0.0.9", "hwaddr": "00:16:3e:00:00:01"}
    await machine.create("c1", devices={"eth0": nic})
    await machine.execute(
        "INSERT INTO nodes (name, address, schema, api_extensions, arch, heartbeat)"
        " VALUES ('node2', '10.0.0.2:8443', 1, 1, 1, '2026-01-01T00:00:00Z')"
    )
    await machine.execute("UPDATE instances SET node_id = 2 WHERE name = 'c1'", topic="instances")
    await machine.create("c2", start=True, devices={"eth0": nic})
    assert "c2" in machine.driver.running


async def test_a_restricted_project_takes_no_address_that_others_have_on_a_shared_bridge(nics_machine):
    machine = nics_machine
    nic = {"type": "nic", "network": "b1", "ipv4.address": "10.0.0.9"}
    await machine.create("victim", devices={"eth0": nic})
    await machine.execute("INSERT INTO projects (id, name, description) VALUES (2, 'tenant', '')", topic="projects")
    await machine.execute(
        "INSERT INTO projects_config (project_id, key, value) VALUES (2, 'restricted', 'true')", topic="projects"
    )
    await machine.create("thief", devices={"eth0": nic})
    await machine.execute("UPDATE instances SET project_id = 2 WHERE name = 'thief'")
    await machine.execute("UPDATE storage_volumes SET project_id = 2 WHERE name = 'thief'", topic="volumes")
    await (await actor(machine, "victim")).ask(Start(), deadline_s=5)  # whoever only has the address is in nobody's way
    await (await actor(machine, "victim")).ask(Stop(force=True), deadline_s=5)
    await machine.execute(
        "INSERT INTO nodes (name, address, schema, api_extensions, arch, heartbeat)"
        " VALUES ('node2', '10.0.0.2:8443', 1, 1, 1, '2026-01-01T00:00:00Z')"
    )
    await machine.execute("UPDATE instances SET node_id = 2 WHERE name = 'victim'")
    thief = machine.host.record(machine.database.scalar("SELECT id FROM instances WHERE name = 'thief'"))
    with pytest.raises(BadRequestError, match="already defined on another NIC"):
        await nics.check_start(machine.host, thief)
    without = structs.replace(thief, expanded_devices={})
    with pytest.raises(BadRequestError, match="already defined on another NIC"):
        await nics.check_change(machine.host, without, thief)


async def test_a_restricted_project_takes_no_address_that_others_were_given(nics_machine):
    """Neither a MAC address nor a lease of DHCP: they would get no answers any more, or another address."""
    machine = nics_machine
    nic = {"type": "nic", "network": "b1"}
    await machine.create("victim", start=True, devices={"eth0": nic})
    mac = machine.config("victim")["volatile.eth0.hwaddr"]
    await machine.execute("INSERT INTO projects (id, name, description) VALUES (2, 'tenant', '')", topic="projects")
    await machine.execute(
        "INSERT INTO projects_config (project_id, key, value) VALUES (2, 'restricted', 'true')", topic="projects"
    )
    creator, source = machine.instances.creator, InstanceSource(type="image", alias="tiny")
    await creator.create(creator.check("tenant", InstancesPost(name="t", source=source, devices={"eth0": nic})), ignore)
    life = machine.instances.life

    async def give(**options):
        await life.patch("tenant", "t", InstancePatch(devices={"eth0": {**nic, **options}}))

    with pytest.raises(ApiError, match=f'MAC address "{mac.upper()}" already defined on another NIC'):
        await give(hwaddr=mac.upper())
    with pytest.raises(ApiError, match=r'update validation .*: IP address "10\.0\.0\.3" is in use by another instance'):
        await give(**{"ipv4.address": "10.0.0.3"})
    for address in ("fd42::7", "fd42:0::8"):  # DHCPv6 tells a DUID, with a MAC address or without, and the name of some
        with pytest.raises(ApiError, match=r'IP address "fd42::[78]" is in use by another instance'):
            await give(**{"ipv6.address": address})
    machine.host.station_of = lambda _network, address: asyncio.sleep(0, mac if address == "10.0.0.6" else "")
    with pytest.raises(ApiError, match=r'IP address "10\.0\.0\.6" is in use by another instance'):  # without DHCP
        await give(**{"ipv4.address": "10.0.0.6"})
    await give(**{"ipv6.address": "fd42::9"})
    for address in ("10.0.0.8", "10.0.0.7"):  # free, or perhaps its own: who has that isn't known
        await give(**{"ipv4.address": address})
    await give(**{"ipv4.address": "10.0.0.3", "hwaddr": "10:66:6A:ff:ff:ff"})  # its own lease
    post = InstancesPost(name="u", source=source, devices={"eth0": {**nic, "ipv4.address": "10.0.0.3"}})
    await life.delete("tenant", "t")
    await creator.create(creator.check("tenant", post), ignore)
    second = machine.database.scalar("SELECT id FROM instances WHERE name = 'u'")
    ref = await machine.server.actors.ref(INSTANCES_PATH).ask(ActorFor(second), deadline_s=5)
    with pytest.raises(BadRequestError, match=r'start validation .*"10\.0\.0\.3" is in use by another instance'):
        await ref.ask(Start(), deadline_s=5)


async def test_a_restore_takes_no_address_that_another_has_got_since(nics_machine):
    """The older instance starts: so a tenant's snapshot took the address of another project's instance, which started no more."""
    machine, nic = nics_machine, {"type": "nic", "network": "b1"}
    fixed = {**nic, "ipv4.address": "10.0.0.9"}
    await machine.create("thief", devices={"eth0": fixed})
    await machine.instances.snapshots.create("default", "thief", InstanceSnapshotsPost(name="s"))
    await machine.instances.life.patch(
        "default", "thief", InstancePatch(devices={"eth0": {**nic, "ipv4.address": "10.0.0.8"}})
    )
    await machine.create("victim", devices={"eth0": fixed})
    with pytest.raises(BadRequestError, match="already defined on another NIC"):
        await machine.instances.snapshots.restore("default", "thief", "s")


async def test_a_younger_instance_of_another_project_keeps_nobody_from_changing_his_nic(nics_machine):
    machine, nic = nics_machine, {"type": "nic", "network": "b1", "ipv4.address": "10.0.0.9"}
    await machine.execute("INSERT INTO projects (id, name, description) VALUES (2, 'tenant', '')", topic="projects")
    for name in ("victim", "thief"):
        await machine.create(name, devices={"eth0": nic})
    await machine.execute("UPDATE instances SET project_id = 2 WHERE name = 'thief'")
    await machine.instances.life.patch("default", "victim", InstancePatch(devices={"eth0": {**nic, "name": "lan"}}))


async def test_of_two_that_are_given_one_address_at_the_same_moment_only_one_gets_it(nics_machine):
    machine = nics_machine
    nic = {"type": "nic", "network": "b1", "ipv4.address": "10.0.0.9"}
    life = machine.instances.life
    for name in ("c1", "c2"):
        await machine.create(name, start=True)
    hold = machine.driver.hold["update_devices"] = asyncio.Event()
    work = [
        spawn(life.patch("default", name, InstancePatch(devices={"eth0": nic})), name="test") for name in ("c1", "c2")
    ]
    await until(lambda: {"update_devices c1", "update_devices c2"} <= set(machine.driver.calls))
    hold.set()  # both have been looked at, neither is written down
    said = [str(error) for error in await asyncio.gather(*work, return_exceptions=True) if error is not None]
    assert said == ['Failed add validation for device "eth0": IP address "10.0.0.9" already defined on another NIC']
    given = [name for name in ("c1", "c2") if "eth0" in life.get("default", name).devices]
    assert len(given) == 1
    assert [name for name in ("c1", "c2") if "eth0" in machine.driver.devices[name]] == given


async def test_a_move_takes_no_address_that_others_have(nics_machine):
    machine, moves = nics_machine, nics_machine.instances.moves
    nic = {"type": "nic", "network": "b1", "ipv4.address": "10.0.0.9"}
    await machine.create("c1")
    post = InstancePost(name="c2", devices={"eth0": nic})
    move = await moves.check("default", "c1", post, "")  # it is free then
    await machine.create("c3", devices={"eth0": nic})
    taken = 'Failed add validation for device "eth0": IP address "10.0.0.9" already defined on another NIC'
    for moving in (moves.check("default", "c1", post, ""), moves.move(move, ignore)):
        with pytest.raises(ApiError, match=f"^{taken}$"):
            await moving
    assert machine.exists("c1")
    assert not machine.exists("c2")


async def test_the_address_of_a_profile_counts_for_every_instance_that_has_it(nics_machine):
    machine = nics_machine
    await machine.execute("INSERT INTO profiles_devices (profile_id, name, type) VALUES (1, 'eth0', 1)")
    for key, value in (("network", "b1"), ("ipv4.address", "10.0.0.9")):
        await machine.execute(
            "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (2, ?, ?)", key, value
        )
    await machine.create("c1", start=True)
    await machine.create("c2")
    with pytest.raises(BadRequestError, match="already defined on another NIC"):
        await (await actor(machine, "c2")).ask(Start(), deadline_s=5)


async def test_a_start_gives_no_nic_the_name_that_it_had_before_a_reboot(nics_machine, monkeypatch):
    """The instance may have been renamed since, and the name on the host be another's."""
    machine = nics_machine
    await machine.create("c1", devices={"eth0": {"type": "nic", "network": "b1"}})
    await machine.execute(
        "INSERT INTO instances_config (instance_id, key, value) SELECT id, 'volatile.eth0.host_name', 'vethold' FROM instances ORDER BY id"
    )
    start, given = machine.driver.start, []

    async def noted(spec):
        given.append(spec.config)
        return await start(spec)

    monkeypatch.setattr(machine.driver, "start", noted)
    await (await actor(machine, "c1")).ask(Start(), deadline_s=5)
    assert "volatile.eth0.hwaddr" in given[0]
    assert "volatile.eth0.host_name" not in given[0]
    assert "volatile.eth0.host_name" not in machine.config("c1")  # nothing is seen inside an instance in memory


async def test_volatile_keys_go_with_the_nic_of_a_profile(nics_machine):
    machine = nics_machine
    await machine.execute("INSERT INTO profiles_devices (profile_id, name, type) VALUES (1, 'eth0', 1)")
    await machine.execute(
        "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (2, 'network', 'b1')"
    )
    await machine.create("c1", start=True)
    await machine.create("c2", start=True)
    await (await actor(machine, "c2")).ask(Stop(force=True), deadline_s=5)
    for name in ("c1", "c2"):
        assert {"volatile.eth0.hwaddr", "volatile.eth0.name"} <= machine.config(name).keys()
    await machine.execute("DELETE FROM profiles_devices WHERE name = 'eth0'", topic="profiles")
    for name in ("c1", "c2"):
        assert await (await actor(machine, name)).ask(ProfilesChanged(["eth0"]), deadline_s=5) == ""
        assert not any(key.startswith("volatile.eth0") for key in machine.config(name))


async def test_a_second_nic_on_a_network_is_refused_when_it_is_added_or_at_the_start(nics_machine):
    machine = nics_machine
    nic = {"type": "nic", "network": "b1"}
    await machine.create("c1", devices={"eth1": nic})
    life = machine.instances.life
    with pytest.raises(ApiError) as refused:
        await life.patch("default", "c1", InstancePatch(devices={"eth9": nic}))
    assert str(refused.value) == (
        'Failed add validation for device "eth9": Instance DNS name "c1" conflict between "eth9" and "eth1" because'
        " both are connected to same network"
    )
    assert list(life.get("default", "c1").devices) == ["eth1"]
    await machine.create("c2", devices={"eth0": nic, "eth1": nic})  # as a real Incus
    with pytest.raises(BadRequestError, match=r'^Failed start validation for device "eth0": Instance DNS name "c2"'):
        await (await actor(machine, "c2")).ask(Start(), deadline_s=5)
