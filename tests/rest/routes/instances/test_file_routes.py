"""The files API that web pages use: what a real Incus 6.0.4 answers."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import pytest
from instance_kit import machines, served

from incus_actors.rest.routes.instances import file_routes

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
URL = "/1.0/instances/c1/files"


@pytest.fixture
async def api(tmp_path):
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.create()
        async with served(machine) as found:
            found.machine = machine
            yield found


async def get(api, path, method="GET"):
    async with api.session.request(method, URL, params={"path": path}) as response:
        return response.status, {k.lower(): v for k, v in response.headers.items()}, await response.read()


async def test_a_file_is_written_read_and_removed(api):
    headers = {"X-Incus-uid": "0", "X-Incus-mode": "0600", "X-Incus-type": "file"}
    assert await api("POST", f"{URL}?path=/etc/new", b"hello", headers=headers) == (200, {})
    assert await api("POST", f"{URL}?path=/etc/new", b" more", headers={"X-Incus-write": "append"}) == (200, {})
    status, found, content = await get(api, "/etc/new")
    assert (status, content) == (200, b"hello more")
    assert found["x-incus-type"] == "file"
    assert found["x-incus-mode"] == "0600"
    assert found["content-disposition"] == "inline;filename=new"
    status, found, content = await get(api, "/etc/new", "HEAD")
    assert (status, found["content-length"], content) == (200, "10", b"")
    assert await api("DELETE", f"{URL}?path=/etc/new") == (200, {})
    assert (await get(api, "/etc/new"))[0] == 404
    assert api.machine.actions[-4:] == [
        "instance-file-pushed",
        "instance-file-pushed",
        "instance-file-retrieved",
        "instance-file-deleted",
    ]


async def test_directories_and_links(api):
    for headers, path, body in (
        ({"X-Incus-type": "directory"}, "/srv", b""),
        ({"X-Incus-type": "directory"}, "/srv", b""),
        ({"X-Incus-type": "symlink"}, "/srv/l", b"/etc/content"),
    ):
        assert await api("POST", f"{URL}?path={path}", body, headers=headers) == (200, {})
    assert await api("GET", f"{URL}?path=/srv") == (200, ["l"])
    status, found, content = await get(api, "/srv/l")
    assert (status, found["x-incus-type"], content) == (200, "symlink", b"/etc/content")
    assert await api("DELETE", f"{URL}?path=/srv") == (500, "/srv: directory not empty")


@pytest.mark.parametrize(
    ("method", "query", "headers", "answer"),
    [
        ("GET", "", {}, (400, "Missing path argument")),
        ("GET", "?path=/nope", {}, (404, "Not Found")),
        ("POST", "?path=/nope/x", {}, (404, "Not Found")),
        ("POST", "?path=/x", {"X-Incus-type": "foo"}, (400, "Bad file type: foo")),
        ("POST", "?path=/x", {"X-Incus-write": "foo"}, (400, "Bad file write mode: foo")),
        ("POST", "?path=/x", {"X-Incus-mode": "abc"}, (400, "Invalid X-Incus-mode: abc")),
        ("POST", "?path=/x", {"X-Incus-uid": "-1"}, (400, "Invalid X-Incus-uid: -1")),
        ("GET", "?path=/x%00y", {}, (400, "Invalid path")),
        ("DELETE", "?path=/nope", {}, (404, "Not Found")),
    ],
)
async def test_bad_requests_are_told_and_change_nothing(api, method, query, headers, answer):
    body = b"x" if method == "POST" else None
    assert await api(method, URL + query, body, headers=headers) == answer
    assert await api("GET", f"{URL}?path=/") == (200, ["etc"])


async def test_sftp_needs_an_upgrade(api):
    assert await api("GET", "/1.0/instances/c1/sftp") == (400, "Missing or invalid upgrade header")
    assert (await api("GET", "/1.0/instances/nope/sftp"))[0] == 404


def test_a_file_may_have_any_time() -> None:
    for seconds, year in ((1 << 62, "9999"), (-(1 << 62), "1000")):
        info: Any = SimpleNamespace(modified=seconds, uid=0, gid=0, mode=0o644, kind="file")
        assert file_routes._headers(info)["X-Incus-modified"].startswith(year)
