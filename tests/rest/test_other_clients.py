"""Requests as other clients make them: what Ansible's lxd_container and lxd_profile send (community.general), and Terraform."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request
from instance_kit import Api, machines, served

from incus_actors.rest.http import is_binary

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


@pytest.fixture
async def api(tmp_path):
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        async with served(machine) as found:
            yield found


async def ansible(api: Api, method: str, path: str, body: Any = None) -> dict[str, Any]:
    """A body with every request, "null" too; no Content-Type; operations are waited for by their URL."""
    skipped = ("Content-Type",)
    async with api.session.request(method, path, data=json.dumps(body), skip_auto_headers=skipped) as response:
        answer: dict[str, Any] = await response.json()
    if answer["type"] == "async":
        return await ansible(api, "GET", f"{answer['operation']}/wait")
    return answer


async def test_the_paths_of_old_ansible_are_unknown_as_in_incus(api) -> None:
    assert (await api("GET", "/1.0/containers"))[0] == 404


async def test_an_instance_by_ansible(api) -> None:
    assert (await ansible(api, "GET", "/1.0/instances?project="))["type"] == "sync"
    assert (await ansible(api, "GET", "/1.0/instances/web"))["error_code"] == 404
    new = {
        "name": "web",
        "source": {"type": "image", "mode": "pull", "alias": "tiny"},
        "profiles": ["default"],
        "config": {"limits.memory": "64MiB"},
    }
    assert (await ansible(api, "POST", "/1.0/instances", new))["metadata"]["status"] == "Success"
    for action, status in (("start", "Running"), ("freeze", "Frozen"), ("unfreeze", "Running"), ("restart", "Running")):
        done = await ansible(api, "PUT", "/1.0/instances/web/state", {"action": action, "timeout": 30})
        assert done["metadata"]["status"] == "Success", done
        found = (await ansible(api, "GET", "/1.0/instances/web"))["metadata"]
        assert found["status"] == status
    changed = {key: found[key] for key in ("architecture", "config", "devices", "ephemeral", "profiles")}
    changed["config"] |= {"limits.memory": "32MiB"}
    assert (await ansible(api, "PUT", "/1.0/instances/web", changed))["metadata"]["status"] == "Success"
    failed = (await ansible(api, "PUT", "/1.0/instances/web/state", {"action": "start", "timeout": 30}))["metadata"]
    assert (failed["status"], failed["err"]) == ("Failure", "The instance is already running")
    await ansible(api, "PUT", "/1.0/instances/web/state", {"action": "stop", "timeout": 30, "force": True})
    await ansible(api, "DELETE", "/1.0/instances/web")
    assert (await ansible(api, "GET", "/1.0/instances/web"))["error_code"] == 404


async def test_an_instance_by_terraform(api) -> None:
    """It gives back the ETag of what it has read, and waits until the state says what it wants."""
    new = {"name": "t", "type": "container", "source": {"type": "image", "alias": "tiny"}, "config": {"user.a": "1"}}
    assert (await api("POST", "/1.0/instances", new))[0] == 200
    async with api.session.get("/1.0/instances/t/state") as answer:
        headers = {"If-Match": answer.headers.get("ETag", "")}
        assert (await answer.json())["metadata"]["status"] == "Stopped"
    assert (await api("PUT", "/1.0/instances/t/state", {"action": "start", "timeout": 180}, headers=headers))[0] == 200
    async with api.session.get("/1.0/instances/t") as answer:
        headers, found = {"If-Match": answer.headers["ETag"]}, (await answer.json())["metadata"]
    put = {**found, "config": {**found["config"], "user.a": "2"}, "restore": "", "description": "by a plan"}
    assert (await api("PUT", "/1.0/instances/t", put, headers=headers))[0] == 200
    assert (await api("PUT", "/1.0/instances/t", put, headers=headers))[0] == 412
    assert (await api("GET", "/1.0/instances/t"))[1]["description"] == "by a plan"


@pytest.mark.parametrize(("headers", "bytes_"), [({}, False), ({"Content-Type": "application/octet-stream"}, True)])
def test_a_body_is_json_unless_its_header_says_otherwise(headers, bytes_) -> None:
    """Of new instances and new volumes; aiohttp takes a request without the header for an octet-stream."""
    assert is_binary(make_mocked_request("POST", "/1.0/storage-pools/default/volumes/custom", headers)) is bytes_


async def test_only_what_incus_refuses_with_500_gets_that_status(api) -> None:
    assert (await api("POST", "/1.0/instances", {"name": "e1", "source": {"type": "none"}}))[0] == 200
    for config, status in (({"nonsense": "1"}, 500), ({"user.a\fb": "1"}, 400)):
        assert (await api("PATCH", "/1.0/instances/e1", {"config": config}))[0] == status, config
    status, said = await api(
        "POST", "/1.0/instances/e1", {"migration": True, "project": "default", "pool": "default", "profiles": ["no"]}
    )
    assert (status, 'Requested profile "no"' in str(said)) == (400, True)
