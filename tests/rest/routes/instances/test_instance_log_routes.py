"""Logs, recorded output, metadata and templates: what a real Incus 6.0.4 answers."""

from __future__ import annotations

import asyncio
import os
import shutil

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
URL = "/1.0/instances/c1"


async def test_recorded_output_is_kept_until_it_is_removed(api):
    command = {"command": ["/bin/sh", "-c", "echo out; echo err >&2; exit 3"], "record-output": True}
    status, ended = await api("POST", f"{URL}/exec", command)
    assert (status, ended["metadata"]["return"]) == (200, 3)
    output = ended["metadata"]["output"]
    for stream, content in (("1", b"out\n"), ("2", b"err\n")):
        async with api.session.get(output[stream]) as response:
            assert await response.read() == content
    assert sorted(output.values()) == (await api("GET", f"{URL}/logs/exec-output"))[1]
    assert await api("DELETE", output["1"]) == (200, {})
    assert await api("GET", f"{URL}/logs/exec-output") == (200, [output["2"]])
    assert await api("GET", f"{URL}/logs/exec-output/nope") == (
        400,
        'Exec record-output file name "nope" not valid',
    )
    for extra in ("interactive", "wait-for-websocket"):
        assert (await api("POST", f"{URL}/exec", {**command, extra: True}))[0] == 400


async def test_logs_are_listed_read_and_removed(api):
    logs = api.machine.server.directory / "logs/c1"
    logs.mkdir(parents=True, exist_ok=True)
    for name in ("lxc.log", "forkstart.log", "secret.log"):
        (logs / name).write_text(name)
    assert await api("GET", f"{URL}/logs") == (200, [f"{URL}/logs/forkstart.log", f"{URL}/logs/lxc.log"])
    async with api.session.get(f"{URL}/logs/lxc.log") as response:
        assert await response.text() == "lxc.log"
    assert (await api("GET", f"{URL}/logs/secret.log"))[0] == 400
    assert (await api("DELETE", f"{URL}/logs/lxc.log"))[0] == 400
    assert await api("DELETE", f"{URL}/logs/forkstart.log") == (200, {})
    assert await api("GET", f"{URL}/logs") == (200, [f"{URL}/logs/lxc.log"])


async def test_metadata_is_shown_and_changed(api):
    status, found = await api("GET", f"{URL}/metadata")
    assert (status, found["architecture"], found["properties"]["os"]) == (200, "x86_64", "Tiny")
    assert await api("PATCH", f"{URL}/metadata", {"properties": {"a": "b"}}) == (200, {})
    assert (await api("GET", f"{URL}/metadata"))[1]["properties"]["a"] == "b"
    together = [api("PATCH", f"{URL}/metadata", {"properties": {f"p{n}": "x"}}) for n in range(9)]
    assert {status for status, _ in await asyncio.gather(*together)} == {200}
    assert len((await api("GET", f"{URL}/metadata"))[1]["properties"].keys() & {f"p{n}" for n in range(9)}) == 9
    template = {"when": ["start"], "template": "x.tpl"}
    new = {"architecture": "x86_64", "templates": {"/etc/x": template}}
    assert (await api("PUT", f"{URL}/metadata", new, headers={"If-Match": "old"}))[0] == 412
    for method in ("PUT", "PATCH"):  # no client could read it again
        assert (await api(method, f"{URL}/metadata", {"creation_date": 2**70}))[0] == 400
    many = {"properties": {str(number): "" for number in range(5000)}}
    assert await api("PUT", f"{URL}/metadata", many) == (400, "The metadata has too many parts")
    assert await api("PUT", f"{URL}/metadata", new) == (200, {})
    found = (await api("GET", f"{URL}/metadata"))[1]
    assert found["properties"] == {}
    assert found["templates"]["/etc/x"] == {**template, "create_only": False, "properties": {}}


async def test_metadata_of_an_instance_that_goes_meanwhile_is_not_found(api, monkeypatch):
    activate = api.machine.storage.activate_volume

    async def too_late(volume):
        await api.machine.execute("DELETE FROM instances")
        shutil.rmtree(api.machine.volume("c1"))
        return await activate(volume)

    monkeypatch.setattr(api.machine.storage, "activate_volume", too_late)
    assert (await api("PUT", f"{URL}/metadata", {}))[0] == 404


async def test_templates(api):
    url = f"{URL}/metadata/templates"
    assert await api("GET", url) == (200, [])
    assert await api("POST", f"{url}?path=x.tpl", b"{{ container.name }}") == (200, {})
    assert await api("GET", url) == (200, ["x.tpl"])
    async with api.session.get(f"{url}?path=x.tpl") as response:
        assert await response.read() == b"{{ container.name }}"
    assert await api("DELETE", f"{url}?path=x.tpl") == (200, {})
    assert await api("GET", f"{url}?path=x.tpl") == (404, 'Template "x.tpl" not found')
    assert await api("POST", f"{url}?path=../x", b"") == (500, "Invalid template filename")
    assert await api("POST", url, b"") == (400, "missing path argument")


async def test_a_link_of_the_image_is_not_followed(api):
    volume = next(api.machine.server.directory.glob("storage-pools/*/containers/c1"))
    (volume / "templates").mkdir()
    (volume / "templates/t").symlink_to("/etc/passwd")
    assert (await api("GET", f"{URL}/metadata/templates?path=t"))[0] == 404
    (volume / "metadata.yaml").unlink()
    (volume / "metadata.yaml").symlink_to("/etc/passwd")
    assert (await api("GET", f"{URL}/metadata"))[0] == 500
