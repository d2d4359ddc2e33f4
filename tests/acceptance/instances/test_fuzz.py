"""Nonsense at all routes of instances, on three real daemons with real containers: no 500, no traceback, nothing stuck.

`./quickstart test -e fuzz` runs it for 20 minutes (INCUS_ACTORS_FUZZ=<seconds>; INCUS_ACTORS_FUZZ_SEED repeats what was drawn). Four
clients work at once, each request at any member: schemathesis on Incus' OpenAPI data, our own requests, websockets and SFTP.
The project is restricted, so that no request can give a container the files of the machine on which this runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import aiohttp
import hypothesis
import pytest
from documented_keys_kit import documented
from fuzz_kit import NAMES, Fuzz, sftp, talk
from yarl import URL

from incus_actors.tasks import spawn
from incus_actors.testing.lab.cluster import LabCluster, wait_for

SECONDS = float(os.environ.get("INCUS_ACTORS_FUZZ", "0"))
SEED = int(os.environ.get("INCUS_ACTORS_FUZZ_SEED") or time.time_ns() % 1_000_000)
OPENAPI = Path(__file__).parents[2] / "contract" / "instances-openapi.yaml"
STUCK_S = 120
#: Refusals of bad input to which Incus 6.0.4 gives the status 500, and so must we. Beside each: what was sent to a real one, which
#: answered 500. Nothing comes into these lists that wasn't tried there.
AS_INCUS = (
    "^Invalid template filename$",  # GET, POST and DELETE of metadata/templates?path=/a
    "^Unsupported operation$",  # ?filter=name gt a
    "^Invalid type .* for field ",  # ?filter=nono eq a
    "^Requested profile .* doesn't exist",  # a new instance, or a copy, with "profiles": ["no"]
    "^Unable to perform live container migration",  # "migration" and "live" for one that runs
    "^Failed checking if instance creation allowed: ",  # security.privileged in a restricted project
    "^Must specify one of alias, fingerprint or properties",  # "source": {"type": "image"}
    ": (directory not empty|device or resource busy)$",  # DELETE of files?path=/etc, and of /
    ": (is a directory|file name too long)$",  # POST of files?path=/etc, and of a name with 300 letters
)
#: The same for the PATCH of an instance, which has no operation that could fail instead.
AS_INCUS_PATCHES = (
    "^Invalid config: ",  # an unknown key; nonsense in limits.cpu, raw.lxc, raw.idmap, snapshots.schedule
    "^Invalid devices: ",  # no name, no type, an unknown type, "size": "x"
    "^Invalid (expanded devices|root disk device): ",  # "root": {"type": "none"}; "profiles": []
    "^Failed add validation for device ",  # a disk whose source isn't there
    "^Failed to start device ",  # a nic whose parent isn't there
    "^Cannot update root disk device pool name",  # another pool
    "^Duplicate profile found in request",  # "profiles": ["default", "default"]
    "^Failed checking if instance update allowed: ",  # linux.kernel_modules in a restricted project
    "^setting cgroup item for the container failed",  # limits.memory=1 for one that runs
    "^Volatile idmap keys can't be deleted",  # "volatile.idmap.next": ""
    "^Instance is busy running ",  # while it stops
)
#: Requests that work. Most of what schemathesis draws is laid over one of them, or it would never pass the first check.
SOUND: dict[str, list[dict[str, Any]]] = {
    "POST /1.0/instances": [
        {"name": "new", "source": {"type": "image", "alias": "tiny"}},
        {"name": "new", "source": {"type": "copy", "source": "c1"}},
        {"name": "c3", "source": {"type": "copy", "source": "c2/s0"}},
        {"name": "c3", "source": {"type": "copy", "source": "c1", "refresh": True}},
    ],
    "POST /1.0/instances/{name}": [{"name": "new"}, {"migration": True}, {"migration": True, "pool": "fast"}],
    "PUT /1.0/instances/{name}": [{"restore": "s0"}, {"profiles": ["default"], "architecture": os.uname().machine}],
    "PUT /1.0/instances/{name}/state": [
        {"action": action} for action in ("start", "stop", "restart", "freeze", "unfreeze")
    ],
    "PATCH /1.0/instances/{name}": [{}],
    "POST /1.0/instances/{name}/exec": [{"command": ["env"]}],
    "POST /1.0/instances/{name}/rebuild": [{"source": {"type": "image", "alias": "tiny"}}],
    "POST /1.0/instances/{name}/snapshots": [{"name": "s1"}],
    "POST /1.0/instances/{name}/snapshots/{snapshot}": [{"name": "s1"}],
    "POST /1.0/instances/{name}/backups": [{"name": "b0"}],
    "POST /1.0/instances/{name}/backups/{backup}": [{"name": "b1"}],
}
_KEYS = documented("container")
_DEVICES = (
    {"type": "disk", "path": "/", "pool": "default"},
    {"type": "disk", "path": "/mnt", "pool": "fast", "source": "data"},
    {"type": "nic", "network": "br0"},
)
_OPTIONS = ("size", "path", "source", "readonly", "limits.read", "limits.max", "name", "mtu", "hwaddr", "ipv4.address")
_KNOWN = {**NAMES, "filename": NAMES["file"]}
_VALUES = {"project": ("default",), "target": ("m1", "m2", "m3"), "path": ("/etc/hosts", "/etc", "/new", "hosts.tpl")}

pytestmark = [
    pytest.mark.may_skip,
    pytest.mark.timeout(SECONDS + 900),
    pytest.mark.skipif(not SECONDS, reason="takes 20 minutes: ./quickstart test -e fuzz"),
]


def is_as_incus(method: str, path: str, error: str) -> bool:
    """Whether a 500 is a refusal that a real Incus gives that status, too."""
    patches = method == "PATCH" and path.partition("?")[0].count("/") == 3
    return re.search("|".join(AS_INCUS_PATCHES if patches else AS_INCUS), error, re.DOTALL) is not None


def operations() -> list[Any]:
    """The operations of the OpenAPI data, but for SFTP."""
    import schemathesis

    found = [one.ok() for one in schemathesis.openapi.from_path(OPENAPI).get_all_operations()]
    return [one for one in found if not one.path.endswith("/sftp")]


def cases(operation: Any, seed: int) -> list[Any]:
    """What schemathesis makes of an operation: with an even seed what its schema allows, else what it forbids."""
    from schemathesis import GenerationMode

    found = []

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=12, database=None, deadline=None, suppress_health_check=list(hypothesis.HealthCheck)
    )
    @hypothesis.given(operation.as_strategy(GenerationMode.NEGATIVE if seed % 2 else GenerationMode.POSITIVE))
    def keep(case: Any) -> None:
        found.append(case)

    with contextlib.suppress(hypothesis.errors.Unsatisfiable):  # some schemas forbid nothing
        keep()
    return found


def settings(fuzz: Fuzz) -> dict[str, Any]:
    """A documented key or a sound device, with any value in it: to the schema both are just maps of texts."""
    if fuzz.chance(0.6):
        return {"config": {fuzz.rng.choice(_KEYS).replace("*", fuzz.text()): fuzz.text()}}
    return {
        "devices": {
            fuzz.rng.choice(("root", "x")): {**fuzz.rng.choice(_DEVICES), fuzz.rng.choice(_OPTIONS): fuzz.text()}
        }
    }


def aimed(case: Any, fuzz: Fuzz) -> tuple[str, dict[str, str], bytes | None]:
    """Path, headers and body of a case, most of whose names are exchanged for those of things that are there."""
    names = {
        key: fuzz.rng.choice(_KNOWN[key]) if fuzz.chance(0.9) else quote(str(value), safe="%", errors="replace") or "-"
        for key, value in {key: case.path_parameters.get(key) for key in re.findall(r"{(\w+)}", case.path)}.items()
    }
    query = {
        key: fuzz.rng.choice(_VALUES[key]) if key in _VALUES and fuzz.chance(0.9) else value
        for key, value in case.query.items()
    }
    headers = {key: re.sub(r"[^\x20-\x7e]", "?", str(value)) for key, value in case.headers.items()}
    body = case.body
    if (sound := SOUND.get(f"{case.method} {case.path}")) and isinstance(body, dict) and fuzz.chance(0.8):
        body = {**fuzz.rng.choice(sound), **{key: value for key, value in body.items() if fuzz.chance(0.15)}}
        body |= settings(fuzz) if case.path.count("/") < 4 and fuzz.chance(0.5) else {}
    body = getattr(body, "data", body)  # schemathesis wraps bytes
    if not isinstance(body, bytes):
        body = json.dumps(body, default=str).encode() if case.media_type else None
    return f"{case.path.format(**names)}?{urlencode(query, doseq=True, errors='replace')}", headers, body


class Run:
    """The clients, and what they have found."""

    def __init__(self, lab: LabCluster, incus: Any, outside: Path) -> None:
        self.lab, self.incus, self.outside = lab, incus, outside
        self.operations = operations()
        self.counts: Counter[str] = Counter()
        self.findings: dict[str, str] = {}
        self.followers: list[asyncio.Task[None]] = []
        self.until = time.monotonic() + SECONDS

    def found(self, what: str, request: str) -> None:
        """Keep one request for each kind of finding."""
        kind = re.sub(r'"[^"]*"|\d+', "…", what)[:150]
        if kind not in self.findings:
            self.findings[kind] = f"{what}\n    {request[:2000]}"
            print(self.findings[kind], flush=True)

    def session(self, fuzz: Fuzz) -> aiohttp.ClientSession:
        socket = fuzz.rng.choice(self.lab.members).directory / "unix.socket"
        patience = aiohttp.ClientTimeout(total=STUCK_S)
        return aiohttp.ClientSession("http://x", connector=aiohttp.UnixConnector(str(socket)), timeout=patience)

    async def send(self, fuzz: Fuzz, method: str, path: str, headers: dict[str, str], body: bytes | None) -> None:
        what = f"{method} {path} {headers} {body!r}"
        try:
            async with (
                self.session(fuzz) as session,
                session.request(method, URL(path, encoded=True), headers=headers, data=body) as answer,
            ):
                data = await answer.read()
                self.counts[f"status {answer.status}"] += 1
        except (aiohttp.ClientError, TimeoutError) as error:
            self.found(f"no answer: {error!r}", what)
            return
        if answer.status == 202:
            await self.follow(fuzz, json.loads(data)["operation"], what)
        if answer.status == 500 and method == "HEAD":
            await self.send(fuzz, "GET", path, headers, body)  # which tells why
        elif answer.status == 500 and not is_as_incus(method, path, json.loads(data)["error"]):
            self.found(f"500 {json.loads(data)['error']}", what)

    async def follow(self, fuzz: Fuzz, operation: str, what: str) -> None:
        """Wait a little for an operation, and then beside the next requests: some wait a minute for their websockets."""
        self.followers.append(spawn(self.ends(self.session(fuzz), operation, what), name=operation))
        await asyncio.wait(self.followers[-1:], timeout=1)

    async def ends(self, session: aiohttp.ClientSession, operation: str, what: str) -> None:
        deadline = time.monotonic() + STUCK_S
        async with session:
            while time.monotonic() < deadline:
                async with session.get(f"{operation.partition('?')[0]}/wait?timeout=5") as answer:
                    state = (await answer.json()).get("metadata") or {}
                if answer.status == 404 or state.get("status_code", 0) >= 200:
                    self.counts[f"operation {state.get('status', 'gone')}"] += 1
                    return
        self.found(f"stuck: {state.get('description')}", what)

    async def by_schema(self, fuzz: Fuzz) -> None:
        weights = [1 + 2 * len(SOUND.get(one.label, ())) for one in self.operations]
        (operation,) = fuzz.rng.choices(self.operations, weights)
        for case in await asyncio.to_thread(cases, operation, fuzz.rng.randrange(1 << 32)):
            await self.send(fuzz, case.method, *aimed(case, fuzz))
            self.counts["requests of schemathesis"] += 1

    async def by_words(self, fuzz: Fuzz) -> None:
        for operation in fuzz.rng.sample(self.operations, 5):
            method = operation.method.upper()
            await self.send(fuzz, method, *fuzz.request(method, operation.path.replace("{filename}", "{file}")))
            self.counts["requests of our own"] += 1

    async def by_websockets(self, fuzz: Fuzz) -> None:
        console = fuzz.chance(0.3)
        command = {"command": ["cat"], "wait-for-websocket": True, "interactive": fuzz.chance(0.5)}
        path, body = ("console", {"type": "console", "force": True}) if console else ("exec", command)
        async with self.session(fuzz) as session:
            async with session.post(f"/1.0/instances/talker/{path}", json=body) as answer:
                said = await answer.json()
            if answer.status not in (400, 503):  # the others stop and freeze all instances, too
                assert answer.status == 202, said
                await talk(session, fuzz, said["metadata"])
                await self.follow(fuzz, said["operation"], f"websockets of {body}")
                self.counts["sessions of websockets"] += 1

    async def by_sftp(self, fuzz: Fuzz) -> None:
        socket = fuzz.rng.choice(self.lab.members).directory / "unix.socket"
        self.counts["sessions of SFTP"] += await sftp(socket, fuzz.rng.choice(("f1", "f2")), fuzz, self.outside)
        assert self.outside.read_text() == "mine"

    async def restock(self, _: Fuzz) -> None:
        """Make again what the others have deleted. They may be in the way: what fails is tried next time."""
        listed = await asyncio.to_thread(self.incus.run, "list", "-f", "csv", "-c", "n", timeout=STUCK_S)
        strays = set(listed.stdout.split()) - {"talker", "f1", "f2", "c1", "c2"}
        for command in (
            *(f"delete -f {name}" for name in strays),
            *("init tiny c1", "init tiny c2 -s fast", "start c1", "start talker f1"),
            *("snapshot create c1 s0", "snapshot create c2 s0"),
            'query -X POST -d {"name":"b0"} /1.0/instances/c2/backups',
        ):
            await asyncio.to_thread(self.incus.run, *command.split(), timeout=STUCK_S)

    async def repeat(self, client: Callable[[Fuzz], Awaitable[None]], pause_s: float) -> None:
        fuzz = Fuzz(f"{SEED} {client.__name__}")
        while time.monotonic() < self.until:
            try:
                await client(fuzz)
            except (AssertionError, aiohttp.ClientError, OSError, EOFError) as error:
                self.found(f"{client.__name__}: {error!r}", "")
            await asyncio.sleep(pause_s)


def tracebacks(lab: LabCluster) -> Iterator[str]:
    """Each with the line before it."""
    for member in lab.members:
        yield from re.findall(r".*\n\t?Traceback \(most.*\n(?:\t? .*\n)*.*", member.log.read_text(errors="replace"))


async def test_nothing_surprises_a_cluster(fresh_cluster: LabCluster, incus_on, unified: Path, tmp_path: Path) -> None:
    print(f"seed {SEED}")
    lab, outside = fresh_cluster, tmp_path / "outside"
    incus = incus_on(lab.members[0])
    outside.write_text("mine")
    incus("image", "import", str(unified), "--alias", "tiny")
    incus("storage", "create", "fast", "btrfs")
    incus("network", "create", "br0", "ipv4.address=10.50.1.1/24", "ipv6.address=none")
    for member in lab.members:
        incus("storage", "volume", "create", "fast", "data", "--target", member.name)
    allowed = (f"restricted.{what}=allow" for what in ("snapshots", "backups", "cluster.target"))
    incus("project", "set", "default", "restricted=true", "limits.instances=12", *allowed)
    for name in ("talker", "f1", "f2"):
        incus("launch", "tiny", name)
        incus("exec", name, "--", "ln", "-s", str(outside), "/way out")
    incus("stop", "-f", "f2")
    run = Run(lab, incus, outside)
    pauses = {run.restock: 2, run.by_schema: 0, run.by_words: 0.1, run.by_websockets: 2, run.by_sftp: 2}
    await asyncio.gather(*(run.repeat(client, pause_s) for client, pause_s in pauses.items()))
    await asyncio.gather(*run.followers)
    print(*(f"{count:8} {what}" for what, count in sorted(run.counts.items())), sep="\n")
    assert not [*run.findings.values(), *tracebacks(lab)], "\n".join([*run.findings.values(), *tracebacks(lab)])
    assert run.counts["sessions of websockets"]
    assert run.counts["sessions of SFTP"]
    for member in lab.members:
        wait_for(lambda member=member: not member.client.get("/internal/plans"), "all plans end")
        wait_for(lambda member=member: not member.client.get("/1.0/operations").get("running"), "all operations end")
