"""Members of a real cluster are evacuated and restored while leaders, sources and minds change.

Instances are entries of dictionaries, and a move is done by hand here (`Carrier`): how one really travels is tested elsewhere.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest import mock

import pytest
from instance_kit import Machine, machines, until

from incus_actors.actors.cluster import balance, evacuation, evacuation_plans, failback
from incus_actors.actors.cluster.evacuation import ORIGIN, EvacuationActor
from incus_actors.actors.cluster.evacuation_messages import EVACUATION_PATH
from incus_actors.actors.cluster.evacuation_plans import EvacuationPlans
from incus_actors.actors.plans.actor import PlansActor
from incus_actors.actors.runtime.actor import ChildSpec
from incus_actors.domain.balance import Server
from incus_actors.domain.leases.flapping import Flapping
from incus_actors.domain.members import MemberState
from incus_actors.errors import BadRequestError, ConflictError, MemberError
from incus_actors.model.caller import Caller
from incus_actors.model.cluster import ClusterMemberStatePost
from incus_actors.model.phases import Phase
from incus_actors.services.cluster.evacuation import EvacuationService
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.instances import InstanceRecord, by_id
from incus_actors.state.transactions import instances as transactions
from incus_actors.tasks import spawn

ROOT = Caller("unix", "root", "@", trusted=True)


class Operation:
    """services.jobs.Watched: notes what is said of an evacuation."""

    def __init__(self, id_: str, said: list[str]) -> None:
        self.id = id_
        self._said = said

    def update(self, metadata_delta: dict[str, str]) -> None:
        self._said.append(metadata_delta["evacuation_progress"])


class Carrier:
    """actors.cluster.evacuation.Mover that exchanges rows and carries directories from machine to machine."""

    def __init__(self, everybody: list[Machine]) -> None:
        self.everybody = everybody
        self.refuse: set[str] = set()  #: instances that can't be moved
        self.hold = asyncio.Event()  #: moves wait for it
        self.hold.set()
        self.moved: list[str] = []
        self.under_way: dict[int, asyncio.Task[None]] = {}

    async def move(self, instance_id: int, target: int, origin: str, *, live: bool) -> None:
        """Like a plan it goes on when whoever waits has died; asked again, it is still the same one."""
        record = by_id(self.everybody[0].database, instance_id)
        assert record is not None
        if record.id not in self.under_way:
            self.under_way[record.id] = spawn(self._carry(record, target, origin), name=f"move {record.name}")
        await asyncio.shield(self.under_way[record.id])

    async def _carry(self, record: InstanceRecord, target: int, origin: str) -> None:
        members = {machine.server.consensus.member_id: machine for machine in self.everybody}
        source, other = members[record.node_id], members[target]
        self.moved.append(record.name)
        try:
            if origin:
                begun = transactions.set_keys(record.id, record.node_id, {ORIGIN: origin})
                await source.host.commit(begun)
            await self.hold.wait()
            if record.name in self.refuse:
                raise MemberError("No space left on device")
            source.driver.running.pop(record.name, None)
            source.volume(record.name).rename(other.volume(record.name))
            await other.execute("UPDATE storage_volumes SET node_id = ? WHERE name = ?", target, record.name)
            await other.execute("UPDATE instances SET node_id = ? WHERE id = ?", target, record.id)
        finally:
            del self.under_way[record.id]


class Cluster:
    """Three members; `lead` makes one of them go through the leader's plans."""

    def __init__(self, members: list[Machine]) -> None:
        self.members = members
        self.carrier = Carrier(members)
        self.services = [EvacuationService(one.host, one.server.actors, one.members.candidates) for one in members]
        self.said: list[str] = []
        self.numbers = iter(range(1, 1000))
        self.leader: Machine | None = None

    async def start(self, machine: Machine) -> None:
        await machine.server.actors.start_child(
            ChildSpec(EVACUATION_PATH, lambda: EvacuationActor(machine.host, self.carrier))
        )

    async def lead(self, machine: Machine | None) -> None:
        """Another leader, or none. Terms are those of the real log, so what the old one has under way is refused if it led before."""
        if self.leader is not None:
            await self.leader.server.actors.stop_child("plans-of-the-leader")
        self.leader = machine
        if machine is None:
            return
        plans = EvacuationPlans(machine.host, machine.server.actors, machine.members.candidates)
        term = machine.server.consensus.status().term
        await machine.server.actors.start_child(
            ChildSpec("plans-of-the-leader", lambda: PlansActor(machine.host, plans.kinds(), term=term))
        )

    async def change(self, number: int, action: str, mode: str = "") -> None:
        post = ClusterMemberStatePost(action=action, mode=mode)
        await self.services[number].request(post, ROOT).run(Operation(f"operation-{next(self.numbers)}", self.said))

    def state(self, number: int) -> int:
        member_id = self.members[number].server.consensus.member_id
        return int(self.members[0].database.scalar("SELECT state FROM nodes WHERE id = ?", (member_id,)))

    def places(self) -> dict[str, str]:
        """Instance → where its row is, where its files are, and where it runs: "1" for all three on the first member."""
        found = {}
        for row in self.members[0].database.query("SELECT name, node_id FROM instances ORDER BY name"):
            ids = [machine.server.consensus.member_id for machine in self.members]
            files = [n for n, machine in enumerate(self.members) if machine.volume(row[0]).is_dir()]
            runs = [n for n, machine in enumerate(self.members) if row[0] in machine.driver.running]
            where = ids.index(row[1])
            assert files == [where], (row[0], where, files)
            assert runs in ([], [where]), (row[0], where, runs)
            found[row[0]] = f"{where}{'' if runs else ' stopped'}"
        return found

    async def launch(self, number: int, name: str, *, start: bool = True, **config: str) -> None:
        machine = self.members[number]
        await machine.host.consensus().read_barrier()  # as the front door does: the image came through another member
        await machine.create(name, config={key.replace("__", "."): value for key, value in config.items()}, start=start)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(evacuation_plans, "AGAIN_S", 0.01)


@asynccontextmanager
async def cluster(tmp_path: Any) -> AsyncIterator[Cluster]:
    async with machines(tmp_path, 3, clustered=True) as members:
        await members[0].add_image()
        await members[0].keep_copies(1)
        found = Cluster(members)
        for machine in members:
            await found.start(machine)
        await found.lead(members[0])
        yield found


async def test_running_ones_leave_and_come_back_as_they_were(tmp_path, impatient):
    async with cluster(tmp_path) as here:
        for name in ("v1", "v2"):
            await here.launch(1, name)
        await here.launch(1, "v3", cluster__evacuate="stop")
        await here.launch(1, "v4", start=False)
        await here.change(1, "evacuate")
        places = here.places()
        assert {places["v1"], places["v2"]} <= {"0", "2"}
        assert places["v3"] == "1 stopped"
        assert places["v4"] in ("0 stopped", "2 stopped")
        assert here.state(1) == MemberState.EVACUATED
        assert 'Stopping "v3" in project "default"' in here.said
        assert any(text.startswith('Migrating "v1" in project "default" to "node') for text in here.said)
        with pytest.raises(BadRequestError, match="Cluster member is already evacuated"):
            await here.change(1, "evacuate")
        await here.change(1, "restore")
        assert here.places() == {"v1": "1", "v2": "1", "v3": "1", "v4": "1 stopped"}
        assert here.state(1) == MemberState.CREATED
        assert "volatile.evacuate.origin" not in here.members[1].config("v1")
        with pytest.raises(BadRequestError, match="Cluster member is already restored"):
            await here.change(1, "restore")
        assert [event for event in here.members[1].actions if event.startswith("cluster")] == [
            "cluster-member-evacuated",
            "cluster-member-restored",
        ]


async def test_who_has_to_leave_twice_goes_back_to_its_first_member(tmp_path, impatient):
    async with cluster(tmp_path) as here:
        await here.launch(1, "v1")
        await here.change(1, "evacuate")
        second = int(here.places()["v1"])
        await here.change(second, "evacuate")
        await here.change(second, "restore")
        assert here.places() == {"v1": str(2 - second)}
        await here.change(1, "restore")
        assert here.places() == {"v1": "1"}


async def test_one_that_fails_stops_nothing_and_is_named_at_the_end(tmp_path, impatient):
    async with cluster(tmp_path) as here:
        for name in ("v1", "v2", "v3"):
            await here.launch(1, name)
        here.carrier.refuse.add("v2")
        with pytest.raises(
            MemberError, match='Failed to migrate instance "v2" in project "default": No space left'
        ) as told:
            await here.change(1, "evacuate")
        assert "v1" not in str(told.value)
        places = here.places()
        assert places.pop("v2") == "1"  # it runs on
        assert set(places.values()) <= {"0", "2"}
        assert here.state(1) == MemberState.EVACUATING
        here.carrier.refuse.clear()
        await here.change(1, "evacuate")  # tries those again that are left
        assert here.places()["v2"] in ("0", "2")
        assert here.state(1) == MemberState.EVACUATED
        await here.change(1, "restore", "skip")
        assert here.state(1) == MemberState.CREATED
        assert here.places()["v2"] in ("0", "2")
        await here.change(1, "restore")  # brings back whom skipping has left elsewhere
        assert here.places() == {"v1": "1", "v2": "1", "v3": "1"}


async def test_what_a_tenant_keeps_from_moving_or_starting_costs_only_itself(tmp_path, impatient, monkeypatch):
    """The member stayed "Evacuating", or "Restoring", for as long as he liked."""
    async with cluster(tmp_path) as here:
        first = here.members[0]

        def warned() -> str:
            return "".join(one[0] for one in first.database.query("SELECT last_message FROM warnings WHERE status = 1"))

        for name in ("deep", "foreign", "moves"):
            await here.launch(1, name)
        await first.execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')")
        await first.execute("UPDATE instances SET architecture = 8 WHERE name = 'foreign'")
        here.carrier.refuse.add("deep")
        for other in (0, 2):
            monkeypatch.setattr(here.members[other].driver, "start", mock.AsyncMock(side_effect=MemberError("No init")))
        await here.change(1, "evacuate")
        away = here.places()["moves"][0]
        assert here.places() == {"deep": "1 stopped", "foreign": "1 stopped", "moves": f"{away} stopped"}
        assert here.state(1) == MemberState.EVACUATED
        assert [name in warned() for name in ("deep", "foreign", "No init")] == [True] * 3
        here.carrier.refuse.add("moves")
        await here.change(1, "restore")
        assert (here.places()["deep"], here.places()["moves"][0], here.state(1)) == ("1", away, MemberState.CREATED)
        assert [name in warned() for name in ("deep", "moves")] == [False, True]
        here.carrier.refuse.clear()
        await here.change(1, "restore")
        assert (here.places()["moves"], warned()) == ("1", "")


async def test_nobody_waits_behind_those_that_are_still_being_made(tmp_path, impatient, monkeypatch):
    """An archive comes as slowly as its client sends it, and two go through the door at a time."""
    made, phases = asyncio.Event(), plan_queries.phases
    monkeypatch.setattr(evacuation_plans, "TRIES", 1_000_000)
    async with cluster(tmp_path) as here:
        for name in ("a1", "a2", "v1"):
            await here.launch(1, name, start=name == "v1")
        slow = {
            row[0]: Phase.CREATING
            for row in here.members[0].database.query("SELECT id FROM instances WHERE name < 'b'")
        }
        monkeypatch.setattr(plan_queries, "phases", lambda *of: {**phases(*of), **({} if made.is_set() else slow)})
        evacuating = spawn(here.change(1, "evacuate"), name="evacuate")
        await until(lambda: here.carrier.moved == ["v1"])
        made.set()
        await evacuating
        assert "1" not in {place[0] for place in here.places().values()}


async def test_a_machine_that_goes_down_sends_its_instances_away_first(tmp_path, impatient):
    async with cluster(tmp_path) as here:
        await here.launch(1, "v1")
        await here.launch(1, "v2")
        here.carrier.refuse.add("v2")
        await here.services[1].before_shutdown(60)
        assert here.places()["v1"] in ("0", "2")
        assert here.state(1) == MemberState.CREATED  # so v2 is started with the next daemon
        here.carrier.refuse.clear()
        await here.services[1].before_shutdown(60)
        assert here.places()["v2"] in ("0", "2")
        assert here.state(1) == MemberState.EVACUATED


async def test_a_change_of_mind_brings_everyone_home(tmp_path, impatient):
    async with cluster(tmp_path) as here:
        for name in ("v1", "v2", "v3", "v4", "v5"):
            await here.launch(1, name)
        here.carrier.hold.clear()
        away = spawn(here.change(1, "evacuate"), name="evacuate")
        await until(lambda: len(here.carrier.moved) == 2)
        home = spawn(here.change(1, "restore"), name="restore")
        await until(lambda: here.state(1) == MemberState.RESTORING)
        here.carrier.hold.set()
        with pytest.raises(ConflictError, match="replaced by another"):
            await away
        await home
        assert here.places() == dict.fromkeys(("v1", "v2", "v3", "v4", "v5"), "1")
        assert here.state(1) == MemberState.CREATED


async def test_two_members_are_evacuated_at_once(tmp_path, impatient):
    async with cluster(tmp_path) as here:
        for number, name in ((1, "v1"), (1, "v2"), (2, "v3"), (2, "v4")):
            await here.launch(number, name)
        await asyncio.gather(here.change(1, "evacuate"), here.change(2, "evacuate"))
        assert here.places() == dict.fromkeys(("v1", "v2", "v3", "v4"), "0")
        await asyncio.gather(here.change(1, "restore"), here.change(2, "restore"))
        assert here.places() == {"v1": "1", "v2": "1", "v3": "2", "v4": "2"}


async def test_the_same_command_twice_follows_the_same_plan(tmp_path, impatient):
    async with cluster(tmp_path) as here:
        await here.launch(1, "v1")
        here.carrier.hold.clear()
        first = spawn(here.change(1, "evacuate"), name="first")
        await until(lambda: here.carrier.moved)
        second = spawn(here.change(1, "evacuate"), name="second")
        here.carrier.hold.set()
        await asyncio.gather(first, second)
        assert here.carrier.moved == ["v1"]


async def test_without_another_member_everything_runs_on(tmp_path, impatient):
    async with cluster(tmp_path) as here:
        await here.launch(1, "v1")
        for machine in here.members:
            machine.members.offline = {here.members[n].server.consensus.member_id for n in (0, 2)}
        refused = 'No other cluster member can take its instances: "incus cluster evacuate node2 --action stop"'
        with pytest.raises(BadRequestError, match=refused):
            await here.change(1, "evacuate")
        assert here.places() == {"v1": "1"}
        assert here.state(1) == MemberState.CREATED
        await here.change(1, "evacuate", "stop")
        assert here.places() == {"v1": "1 stopped"}


async def test_a_busy_member_gives_away_what_may_be_moved_and_that_rests(tmp_path, impatient, monkeypatch):
    monkeypatch.setattr(balance, "MINUTE_S", 0.05)
    monkeypatch.setattr(evacuation, "WEIGH_S", 0.0)
    async with cluster(tmp_path) as here:
        leader, looks, heavy = here.members[0], [], {}
        for name in ("v1", "v2"):
            await here.launch(1, name, user__actors__ha__balance="true")
        await here.launch(1, "v3")

        def servers() -> list[Server]:
            """Each instance uses 4 KiB, a fifth of what a member has."""
            looks.append(1)
            counts = [(one, 4096 * one.instances + heavy.get(one.member_id, 0)) for one in leader.members.candidates()]
            return [Server(one, 1, 0.0, 20_000, used) for one, used in counts]

        term = leader.server.consensus.status().term
        actor = lambda: balance.BalanceActor(leader.host, term, servers)  # noqa: E731
        await leader.server.actors.start_child(ChildSpec("balance", actor))
        assert not looks, "off unless it is asked for"
        await leader.execute(
            "INSERT INTO config (key, value) VALUES ('cluster.rebalance.interval', '1')", topic="config"
        )
        await until(lambda: sorted(here.carrier.moved) == ["v1", "v2"])
        await until(lambda: not plan_queries.plans(leader.database))
        places = here.places()
        assert sorted(places.values()) == ["0", "1", "2"]
        assert places["v3"] == "1", "it has not said that it may be moved"
        assert here.state(1) == MemberState.CREATED

        heavy[leader.server.consensus.member_id] = 16_000
        seen = len(looks)
        await until(lambda: len(looks) > seen + 3)
        assert here.places() == places, "both were moved a moment ago"


async def test_what_asks_for_it_goes_home_when_its_server_has_been_back_for_a_while(tmp_path, impatient, monkeypatch):
    monkeypatch.setattr(failback, "LOOK_S", 0.05)
    monkeypatch.setattr(failback, "BACK_S", 0.0)
    looks, look = list[int](), failback.FailbackActor._homes
    monkeypatch.setattr(failback.FailbackActor, "_homes", lambda self: looks.append(1) or look(self))
    async with cluster(tmp_path) as here:
        leader, home = here.members[0], here.members[2].server.identity.location
        for name, more in (("v1", {"user__actors__ha__failback": "auto"}), ("v2", {})):
            await here.launch(1, name, **more, volatile__evacuate__origin=home)
        term = leader.server.consensus.status().term
        flapping, home_id = Flapping(), here.members[2].host.member_id()
        for _ in range(3):
            flapping.lost(home_id, time.monotonic())
        actor = lambda: failback.FailbackActor(leader.host, leader.server.heartbeats, term, flapping)  # noqa: E731
        await leader.server.actors.start_child(ChildSpec("failback", actor))
        await until(lambda: len(looks) > 3)
        assert not plan_queries.plans(leader.database) + here.carrier.moved, "its server was lost three times"
        monkeypatch.setattr(flapping, "members", lambda _now_s: set())
        await until(lambda: here.carrier.moved == ["v1"])
        await until(lambda: not plan_queries.plans(leader.database))
        assert here.places() == {"v1": "2", "v2": "1"}
        keys = "SELECT i.name FROM instances_config c JOIN instances i ON i.id = c.instance_id WHERE c.key = ?"
        await until(lambda: [row[0] for row in leader.database.query(keys, (ORIGIN,))] == ["v2"])

        here.carrier.refuse.add("v3")
        await here.launch(1, "v3", user__actors__ha__failback="auto", volatile__evacuate__origin=home)
        await until(lambda: "v3" in here.carrier.moved and not plan_queries.plans(leader.database))
        seen = len(looks)
        await until(lambda: len(looks) > seen + 10)
        assert here.carrier.moved == ["v1", "v3"], "its server doesn't take it: that is not tried all the time"


@pytest.mark.parametrize("dies", ["leader", "source"])
async def test_whoever_dies_at_any_step_every_instance_ends_in_one_place(tmp_path, impatient, dies):
    """Each thing that is asked of a member is the moment of a death once."""
    async with cluster(tmp_path) as here:
        await here.launch(1, "v1")
        await here.launch(1, "v2", cluster__evacuate="stop")
        moment = 0
        while True:
            moment += 1
            action = "evacuate" if moment % 2 else "restore"
            died = await _with_a_death(here, action, (moment + 1) // 2, dies)
            if action == "restore":
                assert here.places() == {"v1": "1", "v2": "1"}
                if not died:
                    break
            else:
                places = here.places()
                assert places.pop("v2") == "1 stopped"
                assert set(places.values()) <= {"0", "2"}
        assert moment >= 6


async def _with_a_death(here: Cluster, action: str, moment: int, dies: str) -> bool:
    """Let the leader's plans, or the actors of the evacuated member, die when the moment-th thing is said."""
    begun = len(here.said)
    work = spawn(here.change(1, action), name=action)
    reached = spawn(until(lambda: len(here.said) >= begun + moment), name="moment")
    await asyncio.wait({work, reached}, return_when=asyncio.FIRST_COMPLETED)
    died = not work.done()
    reached.cancel()
    if died and dies == "leader":
        await here.lead(here.members[2] if here.leader is here.members[0] else here.members[0])
    elif died:
        machine = here.members[1]
        await machine.server.actors.stop_child(EVACUATION_PATH)
        await machine.restart()
        await here.start(machine)
    await work
    return died
