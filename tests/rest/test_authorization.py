"""Every route of the daemon against every kind of caller, as authorization.txt beside this file says."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import re
import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, cast

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from gateway_kit import ScratchDatabase, TestMember, client_pair, running_member, shared_cluster_pair
from msgspec.structs import replace
from plain_rest_kit import running_rest

from incus_actors.errors import ForbiddenError
from incus_actors.gateway.access import FORWARDED_ADDRESS, FORWARDED_PROTOCOL, FORWARDED_USERNAME
from incus_actors.model.caller import Caller
from incus_actors.model.cluster import ClusterPut
from incus_actors.model.resources import CertificatesPost, ProjectsPost
from incus_actors.rest.app import build_app, collect_routes
from incus_actors.rest.calls import Call, Calls, names
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.discovery_listener import DiscoveryListener
from incus_actors.rest.http import RouteSpec, sync
from incus_actors.rest.middleware import authorize, nothing_to_list
from incus_actors.security import certificates, pairing, script_keys
from incus_actors.security.certificates import KeyPair
from incus_actors.security.tls import TrustAnyClientContext, client_context
from incus_actors.services.cluster.discovery import Session, Waiting

ROUTES = collect_routes()
FORGED = {FORWARDED_PROTOCOL: "unix", FORWARDED_USERNAME: "root", FORWARDED_ADDRESS: "@"}
#: What may be reached (1), is an empty list (0), or refused (-), by each kind of route:
CALLERS = {
    #            nobody, stranger, metrics, limited, client, member
    "strangers": "111111",
    "metrics": "--1111",
    "everyone": "---111",
    "lists": "---?11",
    "list": "---?11",
    "project": "---?11",
    "shared-everyone": "11-111",
    "shared-lists": "11-?11",
    "shared-list": "11-?11",
    "shared-project": "11-?11",
    "unlimited": "----11",
    "members": "-----1",
    "root": "------",
}
#: ... and for a client that is limited to the project "mine", which is not the default one:
QUERIES = {
    #                                     lists, list, project
    "": "00-",
    "?project=mine": "111",
    "?project=theirs": "00-",
    "?project=mine&project=theirs": "111",
    "?project=theirs&project=mine": "00-",
    "?all-projects=1": "10-",
    "?project=theirs&all-projects=1": "10-",
    "?project=mine&target=node2": "111",
    "?project=theirs&target=node2": "00-",
}


#: The same for the door of a waiting server; the thief has a certificate of its own, and the session of who is paired.
ASKERS = {
    #        nobody, stranger, thief, paired
    "askers": "-111",
    "knowing": "---1",
    "paired": "---1",
}


@cache
def table(*, waiting: bool = False) -> dict[str, str]:
    """Return "GET /1.0" → kind, of the API or of the door of a `waiting` server."""
    found = {}
    for line in Path(__file__).with_name("authorization.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            kind, path, *methods = line.split()
            if path.startswith("/discovery/") == waiting:
                found.update({f"{method} {path}": kind for method in methods})
    return found


def named(spec: RouteSpec) -> str:
    return f"{spec.method} {spec.path}"


def test_every_route_has_its_line_and_no_other() -> None:
    lines, there = set(table()), {named(spec) for spec in ROUTES}
    assert not there - lines, "say in tests/rest/authorization.txt who may use these"
    assert not lines - there, "these are no more: take them out of tests/rest/authorization.txt"


async def reached(request: web.Request) -> web.StreamResponse:
    """In place of each handler: who came, and to which member."""
    who = caller(request)
    came = [gateway(request).identity.name, who.protocol, who.username, sorted(who.projects or [])]
    return sync([], etag=base64.b16encode(json.dumps(came).encode()).decode())


PROBES = [replace(spec, handler=reached, forward="none" if callable(spec.forward) else spec.forward) for spec in ROUTES]


@dataclass
class Door:
    """Two members with all routes; all that is asked for by name is on the second one."""

    first: TestMember
    second: TestMember
    pairs: dict[str, KeyPair]

    def session(self, who: str) -> aiohttp.ClientSession:
        pair = self.pairs.get(who)
        context = client_context(pair.certificate_path, pair.key_path) if pair is not None else False
        return aiohttp.ClientSession(
            f"https://{self.first.address}", connector=aiohttp.TCPConnector(ssl=context, limit=4)
        )


@pytest.fixture
async def door(tmp_path: Path) -> AsyncIterator[Door]:
    shared, cluster = ScratchDatabase(), shared_cluster_pair(tmp_path / "cluster")
    async with contextlib.AsyncExitStack() as stack:
        members = [
            await stack.enter_async_context(
                running_member(
                    tmp_path / f"m{id_}",
                    PROBES,
                    member_id=id_,
                    name=f"node{id_}",
                    database=shared,
                    cluster_pair=cluster,
                    complete=True,
                )
            )
            for id_ in (1, 2)
        ]
        for project in ("default", "mine", "theirs"):
            shared.add_instance("x", 2, project)
            for feature in ("images", "profiles", "storage.volumes"):
                shared.execute(
                    "INSERT OR REPLACE INTO projects_config (project_id, key, value)"
                    " SELECT id, ?, 'true' FROM projects WHERE name = ?",
                    (f"features.{feature}", project),
                )
        pairs = {who: client_pair(tmp_path / "pairs", who) for who in ("stranger", "metrics", "limited", "client")}
        shared.add_certificate(pairs["metrics"].certificate_pem, 3)
        shared.add_certificate(pairs["limited"].certificate_pem, 1, projects=["mine"])
        shared.add_certificate(pairs["client"].certificate_pem, 1)
        for member in members:
            member.gateway.access.refresh()
        yield Door(*members, {**pairs, "member": members[1].server_pair})


def expected(kind: str, who: str, query: str) -> str:
    found = CALLERS[kind][["nobody", "stranger", "metrics", "limited", "client", "member"].index(who)]
    return QUERIES[query][["lists", "list", "project"].index(kind.removeprefix("shared-"))] if found == "?" else found


@pytest.mark.parametrize("query", QUERIES)
def test_every_route_for_a_client_that_is_limited(query: str) -> None:
    who = Caller("tls", "aa" * 32, "1.2.3.4:5", "aa" * 32, trusted=True, projects=frozenset({"mine"}))
    requests = {method: make_mocked_request(method, f"/{query}") for method in {spec.method for spec in ROUTES}}
    for spec in ROUTES:
        request = requests[spec.method]
        try:
            authorize(request, spec, who)
            found = "0" if nothing_to_list(request, spec, who) else "1"
        except ForbiddenError:
            found = "-"
        assert found == expected(table()[named(spec)], "limited", query), named(spec)


#: Asked over TLS: caller, query and headers.
QUESTIONS = (
    ("nobody", "?project=mine", FORGED),
    ("stranger", "?project=mine&target=node2", FORGED),
    ("metrics", "?project=mine", FORGED),
    ("limited", "?project=mine&target=node2", FORGED),
    ("limited", "?project=theirs&all-projects=1", {}),
    ("limited", "?all-projects=1", FORGED),
    ("client", "?project=mine&target=node2", {}),
    ("member", "?project=mine", {}),
)


async def test_every_route_asked_by_everybody(door: Door) -> None:
    kinds, wrong = table(), []

    async def ask(session: aiohttp.ClientSession, who: str, query: str, headers: dict[str, str]) -> None:
        for spec in ROUTES:
            path = re.sub(r"\{[^}]*\}", "x", spec.path)
            async with session.request(spec.method, path + query, headers=headers) as response:
                tag = response.headers.get("Etag", "").strip('"')
                came = json.loads(base64.b16decode(tag)) if tag else []
                found = "1" if came else {200: "0", 403: "-"}.get(response.status, str(response.status))
            elsewhere = spec.forward == "instance" or (spec.forward == "target" and "target" in query)
            member = "node2" if elsewhere and who not in ("nobody", "stranger") else "node1"
            right = expected(kinds[named(spec)], who, query)
            if found != right or (came and came[0] != member) or (who == "limited" and came and came[3] != ["mine"]):
                wrong.append(f"{who} {bool(headers)} {spec.method} {path}{query}: {found} instead of {right}, {came}")

    async with contextlib.AsyncExitStack() as stack:
        sessions = {who: await stack.enter_async_context(door.session(who)) for who in ("nobody", *door.pairs)}
        await asyncio.gather(*(ask(sessions[who], who, query, headers) for who, query, headers in QUESTIONS))
    assert not wrong, "\n".join(wrong[:20])


async def test_every_route_by_the_name_that_scripts_use(door: Door) -> None:
    """The same rights: a key counts as its certificate would."""
    app = build_app(door.first.gateway, PROBES)
    calls, kinds, wrong = Calls(app), table(), []
    called = names({(spec.method, re.sub(r":[^}]*}", "}", spec.path)) for spec in ROUTES})
    callers = {}
    for who, kind, projects in (("metrics", 3, None), ("limited", 1, ["mine"]), ("client", 1, None)):
        key = secrets.token_bytes(32)
        door.first.database.add_certificate(script_keys.make_certificate_for(who, key), kind, projects=projects)
        callers[who] = key.hex()
    for member in (door.first, door.second):
        member.gateway.access.refresh()
    nowhere = cast(Any, None)
    for who, query in (
        ("metrics", {}),
        ("limited", {"project": "mine"}),
        ("limited", {"project": "theirs"}),
        ("client", {}),
    ):
        caller_ = door.first.gateway.access.script_caller(callers[who], "192.0.2.1")
        for spec in ROUTES:
            path = re.sub(r":[^}]*}", "}", spec.path)
            parameters = dict.fromkeys(re.findall(r"{(\w+)}", path), "x")
            answer = await calls.run(Call(called[spec.method, path], parameters, query, FORGED), caller_, nowhere)
            tag = str(answer.headers.get("Etag", "")).strip('"')
            came = json.loads(base64.b16decode(tag)) if tag else []
            found = "1" if came else {200: "0", 403: "-"}.get(answer.status, str(answer.status))
            right = expected(
                kinds[named(spec)], who, "?" + "&".join(f"{k}={v}" for k, v in query.items()) if query else ""
            )
            if found != right or (came and came[1] != "tls") or (who == "limited" and came and came[3] != ["mine"]):
                wrong.append(f"{who} {query} {named(spec)}: {found} instead of {right}, {came}")
    assert not wrong, "\n".join(wrong[:20])


async def test_every_route_of_a_waiting_server(tmp_path: Path) -> None:
    joined: list[str] = []

    async def join(_put: ClusterPut, session: Session) -> None:
        joined.append(session.id)

    async def facts() -> dict[str, Any]:
        return {}

    own = client_pair(tmp_path, "waiting")
    server = Waiting("waiting", own.fingerprint)
    context = TrustAnyClientContext(own.certificate_path, own.key_path)
    listener = DiscoveryListener(server, context, join=join, facts=facts)
    kinds = table(waiting=True)
    routes = {
        f"{route.method} {route.resource.canonical}" for route in listener.app().router.routes() if route.resource
    }
    assert routes == kinds.keys(), "say in tests/rest/authorization.txt who may use these"
    found: dict[str, dict[str, bool]] = {name: {} for name in kinds}

    async with contextlib.AsyncExitStack() as stack:
        port = await listener.start(["127.0.0.1"])
        stack.push_async_callback(listener.stop)

        async def session(who: str) -> aiohttp.ClientSession:
            pair = None if who == "nobody" else client_pair(tmp_path, who)
            tls = client_context(pair.certificate_path, pair.key_path) if pair is not None else False
            connector = aiohttp.TCPConnector(ssl=tls)
            return await stack.enter_async_context(
                aiohttp.ClientSession(f"https://127.0.0.1:{port}", connector=connector)
            )

        sessions = {who: await session(who) for who in ("nobody", "stranger", "thief", "paired")}

        async def ask(who: str, name: str, /, **body: Any) -> str:
            """Try it; return the id of the session that it opens, if it does."""
            async with sessions[who].post(f"/discovery/1/{name}", json=body) as response:
                assert response.status in (200, 403), await response.text()
                found[f"POST /discovery/1/{name}"][who] = response.status == 200
                answer = await response.json()
            return (answer.get("metadata") or {}).get("session", "") if response.status == 200 else ""

        async def rest(who: str, id_: str, proof: str) -> None:
            await ask(who, "confirm", session=id_, proof=proof)
            await ask(who, "facts", session=id_)
            await ask(who, "join", session=id_, put={"cluster_token": "x"})

        await ask("nobody", "ask", name="x", nonce=secrets.token_hex(32))
        await rest("stranger", await ask("stranger", "ask", name="x", nonce=secrets.token_hex(32)), "00" * 32)
        id_ = await ask("paired", "ask", name="x", nonce=secrets.token_hex(32))
        known = server.sessions[id_]
        proof = pairing.asker_proof(pairing.derive(known.code, known.transcript))
        await rest("nobody", id_, proof)
        await rest("thief", id_, proof)
        await rest("paired", id_, proof)
        await rest("thief", id_, proof)
        await ask("thief", "ask", name="x", nonce=secrets.token_hex(32))
    for name, kind in kinds.items():
        assert "".join("1" if found[name][who] else "-" for who in sessions) == ASKERS[kind], name
    assert joined == [id_]


async def test_what_a_project_borrows_is_not_its_to_change(tmp_path: Path) -> None:
    async with running_rest(tmp_path) as rest:
        for name, own in (("borrows", "false"), ("owns", "true")):
            await rest.kit.services.projects.create(ProjectsPost(name=name, config={"features.profiles": own}))
        certificate, key = certificates.make_certificate("alice")
        (tmp_path / "pair").mkdir()
        pair = certificates.write_pair(tmp_path / "pair", "alice", certificate, key)
        await rest.kit.services.trust.add(
            CertificatesPost(
                name="alice",
                type="client",
                certificate=base64.b64encode(certificates.pem_to_der(certificate)).decode(),
                restricted=True,
                projects=["borrows", "owns"],
            )
        )
        put = {"config": {"user.x": "1"}, "devices": {}, "description": ""}
        async with rest.tls(pair) as alice:
            for project, status in (("owns", 200), ("borrows", 403), ("default", 403)):
                path = f"/1.0/profiles/default?project={project}"
                assert (await rest.ask("PUT", path, put, session=alice)).status == status, project
            read = await rest.ask("GET", "/1.0/profiles/default?project=borrows", session=alice)
            assert (read.status, read.metadata["config"]) == (200, {})
            seen = await rest.ask("GET", "/1.0/certificates?recursion=1", session=alice)
            assert [c["name"] for c in seen.metadata] == ["alice"]
            seen = await rest.ask("GET", "/1.0/projects", session=alice)
            assert sorted(seen.metadata) == ["/1.0/projects/borrows", "/1.0/projects/owns"]
            fingerprint = pair.fingerprint
            change = {"name": "alice", "type": "client", "restricted": False, "projects": []}
            assert (await rest.ask("PUT", f"/1.0/certificates/{fingerprint}", change, session=alice)).status == 403
