"""NetworkActor: follows the rows, catches up, warns; DnsmasqActor keeps dnsmasq running."""

from __future__ import annotations

import asyncio

import pytest
from actor_kit import until
from msgspec.structs import replace
from network_kit import network_actor
from service_kit import running_services

from incus_actors.actors.host import Host
from incus_actors.actors.networks import dnsmasq
from incus_actors.actors.networks.messages import NETWORKS_PATH, ApplyNetwork, CollectLeases, Converge, NicsReady
from incus_actors.actors.networks.specs import _hosts, _without_twins
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.networks.dnsmasq import Lease
from incus_actors.errors import MemberError
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries import networks as queries
from incus_actors.state.queries.instances import InstanceRecord


@pytest.fixture
async def kit(tmp_path):
    async with running_services(tmp_path) as found:
        yield found


async def add(kit, name="br0", state=1, number=1):
    """Write a network down as another member, or a life before, would have done."""
    await kit.sql(
        f"INSERT INTO networks (id, project_id, name, state, type) VALUES ({number}, 1, '{name}', {min(state, 1)}, 0)",
        f"INSERT INTO networks_nodes (network_id, node_id, state) VALUES ({number}, 1, {state})",
        f"INSERT INTO networks_config (network_id, key, value) VALUES ({number}, 'ipv4.address', '10.{number}.0.1/24')",
    )
    await converge(kit)


async def converge(kit):
    await kit.actors.ref(NETWORKS_PATH).ask(Converge(), deadline_s=5)


def row(kit):
    return queries.network(kit.database, "br0")


async def restart(kit):
    await kit.actors.stop_child(NETWORKS_PATH)
    await kit.actors.start_child(network_actor(kit.consensus, kit.machine, kit.services.warnings))


async def test_every_start_looks_at_what_shall_be(kit):
    await add(kit)
    assert (set(kit.machine.there), set(kit.machine.served)) == ({"br0"}, {"br0"})
    kit.machine.there.clear()  # the host has been started anew
    await restart(kit)
    await until(lambda: "br0" in kit.machine.there)


async def test_what_nobody_wants_is_removed_but_only_when_that_is_certain(kit):
    await add(kit)
    await kit.sql("DELETE FROM networks")
    await converge(kit)
    assert kit.machine.there == {}
    assert "remove br0" in kit.machine.calls


@pytest.mark.parametrize(("state", "left"), [(3, {1: 1}), (4, None), (5, {1: 0})])
async def test_work_that_a_crash_interrupted_is_finished(kit, state, left):
    await kit.actors.stop_child(NETWORKS_PATH)
    await kit.sql(
        "INSERT INTO networks (id, project_id, name, state, type) VALUES (1, 1, 'br0', 0, 0)",
        f"INSERT INTO networks_nodes (network_id, node_id, state) VALUES (1, 1, {state})",
    )
    await kit.actors.start_child(network_actor(kit.consensus, kit.machine, kit.services.warnings))
    await until(lambda: (found.members if (found := row(kit)) else None) == left)
    assert set(kit.machine.there) == ({"br0"} if state == 3 else set())


async def test_what_can_not_be_done_is_a_warning_until_it_can(kit):
    kit.machine.broken["br0"] = "no such luck"
    with pytest.raises(MemberError, match=r'^Network "br0": no such luck$'):
        await add(kit)
    await until(lambda: kit.services.warnings.list())
    warning = kit.services.warnings.list()[0]
    assert (warning.type, warning.last_message, warning.status) == ("Network unavailable", "br0: no such luck", "new")
    kit.machine.broken.clear()
    await converge(kit)
    await until(lambda: kit.services.warnings.list()[0].status == "resolved")


async def test_a_problem_that_ends_while_it_is_told_of_is_resolved(kit, monkeypatch):
    """A failed change is rolled back within milliseconds: the warning of it is being written meanwhile."""
    await add(kit)
    await until(lambda: "br0" in kit.machine.served)
    tell, telling, go_on = kit.services.warnings.tell, asyncio.Event(), asyncio.Event()

    async def slow(*args, **others):
        telling.set()
        await go_on.wait()
        await tell(*args, **others)

    monkeypatch.setattr(kit.services.warnings, "tell", slow)
    kit.machine.broken["br0"] = "bad option at line 1"
    await kit.sql("INSERT INTO networks_config (network_id, key, value) VALUES (1, 'raw.dnsmasq', 'nonsense')")
    await telling.wait()
    kit.machine.broken.clear()
    await kit.sql("DELETE FROM networks_config WHERE key = 'raw.dnsmasq'")
    await kit.actors.ref(NETWORKS_PATH).ask(ApplyNetwork("br0"), deadline_s=5)
    go_on.set()
    await until(lambda: [warning.status for warning in kit.services.warnings.list()] == ["resolved"])


async def test_the_warning_about_a_network_that_is_deleted_is_resolved(kit):
    kit.machine.broken["br0"] = "no such luck"
    with pytest.raises(MemberError):
        await add(kit)
    await until(lambda: kit.services.warnings.list())
    await kit.sql("DELETE FROM networks")
    await until(lambda: kit.services.warnings.list()[0].status == "resolved")


async def test_small_problems_are_warned_of_too(kit):
    kit.machine.lacking["br0"] = ['External interface "x" of network "br0" not found']
    with pytest.raises(MemberError):
        await add(kit)
    assert "br0" in kit.machine.there
    await until(lambda: kit.services.warnings.list())


async def test_unchanged_networks_are_left_alone(kit):
    await add(kit)
    calls = len(kit.machine.calls)
    await kit.sql("INSERT INTO projects (name) VALUES ('p')")
    await converge(kit)
    assert len(kit.machine.calls) == calls


async def instance(kit, address="10.1.0.7"):
    await kit.add_instance("c1")
    await kit.sql(
        "INSERT INTO instances_config (instance_id, key, value)"
        " VALUES (1, 'volatile.eth0.hwaddr', '10:66:6A:00:00:01')",
        "INSERT INTO instances_devices (id, instance_id, name, type) VALUES (1, 1, 'eth0', 1)",
        "INSERT INTO instances_devices_config (instance_device_id, key, value)"
        f" VALUES (1, 'network', 'br0'), (1, 'ipv4.address', '{address}')",
    )


def record(kit) -> InstanceRecord:
    found = instance_queries.by_id(kit.database, 1)
    assert found is not None
    return found


async def test_dhcp_knows_an_instance_before_it_starts(kit):
    await add(kit)
    await instance(kit)
    ensured = kit.machine.calls.count("ensure br0")
    await kit.actors.ref(NETWORKS_PATH).ask(NicsReady(record(kit)), deadline_s=5)
    assert kit.machine.served["br0"].hosts == {"default_c1.eth0": "10:66:6a:00:00:01,10.1.0.7,c1"}
    assert kit.machine.calls.count("ensure br0") == ensured  # the bridge has nothing to do with it


async def test_long_names_cost_nobody_his_dhcp(kit):
    """The name of its file was refused, and no instance on that bridge started any more."""
    await add(kit)
    await instance(kit)
    await kit.sql(f"UPDATE instances_devices SET name = '{'d' * 64}'")
    long = replace(record(kit), project="p" * 80, name="n" * 63)
    long = replace(
        long,
        expanded_devices={name: {**one, "hwaddr": "10:66:6a:00:00:01"} for name, one in long.expanded_devices.items()},
    )
    assert list(_hosts("br0", {"ipv4.address": "10.1.0.1/24"}, [long], {})) == [f"1.{'d' * 64}"]


async def test_who_runs_gets_no_name_of_a_stopped_one_with_his_mac_address(kit):
    await add(kit)
    await instance(kit)
    twins = [record(kit), replace(record(kit), id=2, name="neighbour")]
    assert _without_twins("br0", twins, lambda one: one.id == 1) == twins[:1]
    assert _without_twins("br0", twins, lambda _: False) == twins


async def test_the_lease_of_a_stopped_one_gets_no_name_that_another_runs_with(kit):
    """He renamed it, and DNS answered with his address."""
    await add(kit)
    await instance(kit)
    nics = [{"eth0": {"type": "nic", "network": "br0", "hwaddr": f"10:66:6a:00:00:0{one}"}} for one in (1, 2)]
    runs = replace(record(kit), name="web", expanded_devices=nics[0])
    stopped = replace(runs, id=2, name="WEB", expanded_devices=nics[1])
    lines = _hosts("br0", {}, [runs, stopped], {}, lambda one: one is runs).values()
    assert list(lines) == ["10:66:6a:00:00:01,web", "10:66:6a:00:00:02"]


async def test_dhcp_knows_nothing_of_a_tenants_instance_before_its_first_start(kit, monkeypatch):
    """He made one with the address of a neighbour, never started it, and the neighbour was given another."""
    monkeypatch.setattr(Host, "status", lambda *_: RunStatus.STOPPED)
    await kit.sql("INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')")
    await add(kit)
    await instance(kit)
    await converge(kit)
    assert kit.machine.served["br0"].hosts == {}
    await kit.actors.ref(NETWORKS_PATH).ask(NicsReady(record(kit)), deadline_s=5)
    await converge(kit)
    assert list(kit.machine.served["br0"].hosts) == ["default_c1.eth0"]


async def test_dhcp_knows_the_static_addresses_of_other_members(kit):
    """A tenant leased one here, and had what was sent to the neighbour when that one moved in."""
    await add(kit)
    await instance(kit)
    await kit.sql(
        "INSERT INTO nodes (id, name, address, schema, api_extensions, arch) VALUES (2, 'm2', '10.0.0.2:8443', 1, 1, 2)",
        "UPDATE instances SET node_id = 2",
        "INSERT INTO instances_devices (id, instance_id, name, type) VALUES (2, 1, 'eth1', 1), (3, 1, 'eth2', 1)",
        "INSERT INTO instances_devices_config (instance_device_id, key, value) VALUES"
        " (2, 'parent', 'br0'), (2, 'ipv4.address', '10.1.0.8'), (3, 'network', 'br0'), (3, 'ipv4.address', '1.2.3.4,x')",
    )

    async def known(*change):
        await kit.sql(*change)
        await converge(kit)
        return [(one.address, one.hwaddr[-2:], one.trusted) for one in kit.machine.served["br0"].static.addresses]

    ensured = kit.machine.calls.count("ensure br0")
    assert await known("UPDATE instances SET description = ''") == [("10.1.0.7", "01", True), ("10.1.0.8", "", True)]
    assert await known("INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')") == []
    assert await known("UPDATE instances SET last_use_date = '2026-01-01T00:00:00Z'") == [("10.1.0.7", "01", False)]
    assert kit.machine.calls.count("ensure br0") == ensured
    await known("UPDATE instances SET node_id = 1")
    assert kit.machine.served["br0"].static.tenants == {"10:66:6a:00:00:01"}


async def test_dhcp_knows_the_static_addresses_of_the_operators_profiles(kit):
    """A tenant leased one on another member, and kept it when the operator's instance came there."""
    await add(kit)
    await kit.sql(
        "INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (71, 1, 'eth1', 1), (72, 1, 'eth2', 1)",
        "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES"
        " (71, 'network', 'br0'), (71, 'ipv4.address', '10.1.0.8'), (72, 'network', 'br0'), (72, 'ipv4.address', 'none')",
    )
    await converge(kit)
    assert [(one.address, one.trusted) for one in kit.machine.served["br0"].static.addresses] == [("10.1.0.8", True)]
    await kit.sql("INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')")
    await converge(kit)
    assert kit.machine.served["br0"].static.addresses == ()


async def test_an_instance_waits_for_its_network(kit):
    await instance(kit)
    ref = kit.actors.ref(NETWORKS_PATH)
    await add(kit, state=2)
    with pytest.raises(DriverError, match=r'^Network "br0" unavailable on this server$'):
        await ref.ask(NicsReady(record(kit)), deadline_s=5)


async def test_a_network_that_can_not_be_read_is_an_answer(kit):
    """The access control list that it names went while a change was taken back: every start of an instance there ended this actor."""
    await add(kit)
    await instance(kit)
    await kit.sql("INSERT INTO networks_config (network_id, key, value) VALUES (1, 'security.acls', 'gone')")
    for message in (NicsReady(record(kit)), ApplyNetwork("br0")):
        with pytest.raises(DriverError, match=r"^Network \"br0\": its configuration can't be read: 'gone'$"):
            await kit.actors.ref(NETWORKS_PATH).ask(message, deadline_s=5)


async def test_leases_are_told(kit):
    kit.machine.given["br0"] = [Lease("10.1.0.9", "00:11:22:33:44:55", "x")]
    answer = await kit.actors.ref(NETWORKS_PATH).ask(CollectLeases("br0"), deadline_s=5)
    assert answer == [["10.1.0.9", "00:11:22:33:44:55", "x"]]


async def test_dnsmasq_that_ends_is_started_again(kit, monkeypatch):
    monkeypatch.setattr(dnsmasq, "AGAIN_S", 0.01)
    await add(kit)
    process = kit.machine.processes["br0"]
    for _ in range(3):
        before = process.pid
        process.die()
        await until(lambda before=before: process.pid not in (0, before))
    kit.machine.mute["br0"] = "the port is taken"
    process.die()
    await until(lambda: kit.services.warnings.list())
    assert "the port is taken" in kit.services.warnings.list()[0].last_message
    kit.machine.mute.clear()
    await until(lambda: process.running)


async def test_a_static_address_is_reserved_when_anothers_lease_of_it_has_ended(kit, monkeypatch):
    """A tenant who had given it back went on reading what was sent to the neighbour who had come with it."""
    monkeypatch.setattr(dnsmasq, "CONTESTED_S", 0.01)
    monkeypatch.setattr(kit.machine, "is_contested", lambda _spec: kit.machine.calls.count("serve br0") < 8)
    await add(kit)
    await until(lambda: kit.machine.calls.count("serve br0") >= 8)


async def test_a_new_life_of_the_actor_takes_the_process_over(kit):
    await add(kit)
    pid = kit.machine.processes["br0"].pid
    await restart(kit)
    await converge(kit)
    assert kit.machine.processes["br0"].pid == pid


async def test_questions_are_answered_while_work_goes_on(kit):
    hold = asyncio.Event()

    async def slow(spec):
        await hold.wait()
        return []

    kit.machine.ensure = slow
    await kit.sql(
        "INSERT INTO networks (id, project_id, name, state, type) VALUES (1, 1, 'br0', 0, 0)",
        "INSERT INTO networks_nodes (network_id, node_id, state) VALUES (1, 1, 3)",
    )
    assert await kit.actors.ref(NETWORKS_PATH).ask(CollectLeases("br0"), deadline_s=1) == []
    hold.set()
    await until(lambda: row(kit).members == {1: 1})


async def test_tables_that_others_remove_come_back_or_are_a_warning(kit):
    await add(kit)
    kit.machine.broken["br0"] = "nft says no"
    kit.machine.lose_tables()
    await until(lambda: kit.services.warnings.list())
    assert "restore br0" in kit.machine.calls
    assert kit.services.warnings.list()[0].last_message.endswith("nft says no")
    kit.machine.broken.clear()
    kit.machine.lose_tables()
    await until(lambda: kit.services.warnings.list()[0].status == "resolved")
