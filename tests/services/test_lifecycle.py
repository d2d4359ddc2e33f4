"""What everybody is told, and what is refused, is decided by services: any front door gets the same for nothing."""

from __future__ import annotations

import base64
from collections.abc import Awaitable, Callable

import pytest
from service_kit import ServiceKit, running_services

from incus_actors.errors import BadRequestError, ForbiddenError, MemberError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.cluster import ClusterGroupPost, ClusterGroupPut
from incus_actors.model.resources import (
    CertificatePut,
    CertificatesPost,
    NamePost,
    NetworkPut,
    NetworksPost,
    PoolPut,
    PoolsPost,
    ProfilePut,
    ProfilesPost,
    ProjectPut,
    ProjectsPost,
)
from incus_actors.security import certificates
from incus_actors.services.cluster.groups import GroupsService
from incus_actors.services.server.warnings import WarningKind

ROOT = Caller("unix", "root", "@", trusted=True)
LIMITED = Caller("tls", "ab", "10.0.0.9:1", "ab", trusted=True, projects=frozenset({"blue"}))
PEM = certificates.make_certificate("client")[0]
PRINT = certificates.fingerprint_pem(PEM)
CERTIFICATE = base64.b64encode(certificates.pem_to_der(PEM)).decode()

Step = Callable[[ServiceKit], Awaitable[object]]


def groups(kit: ServiceKit) -> GroupsService:
    return GroupsService(identity=kit.identity, consensus=kit.consensus, database=kit.database, lifecycle=kit.told)


def warning(kit: ServiceKit) -> str:
    return kit.services.warnings.list()[0].uuid


#: In this order: what is asked for, the event, the object (or the beginning of its URL), its project, the context.
STORY: list[tuple[Step, str, str, str | None, dict[str, str]]] = [
    (lambda k: k.services.config.patch({"user.a": "1"}, ROOT), "config-updated", "/1.0", None, {}),
    (
        lambda k: k.services.projects.create(ProjectsPost(name="blue", config={"features.profiles": "false"}), ROOT),
        "project-created",
        "/1.0/projects/blue",
        "blue",
        {},
    ),
    (
        lambda k: k.services.projects.update("blue", ProjectPut(description="d"), ROOT, patch=True),
        "project-updated",
        "/1.0/projects/blue",
        "blue",
        {},
    ),
    (  # blue has no profiles of its own: this one is of project default, and everybody is told so
        lambda k: k.services.profiles.create("blue", ProfilesPost(name="p"), ROOT),
        "profile-created",
        "/1.0/profiles/p",
        "default",
        {},
    ),
    (
        lambda k: k.services.profiles.update("blue", "p", ProfilePut(description="d"), ROOT),
        "profile-updated",
        "/1.0/profiles/p",
        "default",
        {},
    ),
    (
        lambda k: k.services.profiles.rename("default", "p", NamePost(name="q"), ROOT),
        "profile-renamed",
        "/1.0/profiles/q",
        "default",
        {"old_name": "p"},
    ),
    (lambda k: k.services.profiles.delete("default", "q", ROOT), "profile-deleted", "/1.0/profiles/q", "default", {}),
    (
        lambda k: k.services.projects.rename("blue", NamePost(name="red"), ROOT),
        "project-renamed",
        "/1.0/projects/red",
        "red",
        {"old_name": "blue"},
    ),
    (lambda k: k.services.projects.delete("red", ROOT), "project-deleted", "/1.0/projects/red", "red", {}),
    (
        lambda k: k.services.storage.create(PoolsPost(name="s", driver="dir"), caller=ROOT),
        "storage-pool-created",
        "/1.0/storage-pools/s",
        None,
        {},
    ),
    (
        lambda k: k.services.storage.update("s", PoolPut(description="d"), patch=True, caller=ROOT),
        "storage-pool-updated",
        "/1.0/storage-pools/s",
        None,
        {},
    ),
    (lambda k: k.services.storage.delete("s", ROOT), "storage-pool-deleted", "/1.0/storage-pools/s", None, {}),
    (
        lambda k: k.services.network_changes.create("default", NetworksPost(name="n0"), caller=ROOT),
        "network-created",
        "/1.0/networks/n0",
        "default",
        {},
    ),
    (
        lambda k: k.services.network_changes.update(
            "default", "n0", NetworkPut(description="d"), patch=True, caller=ROOT
        ),
        "network-updated",
        "/1.0/networks/n0",
        "default",
        {},
    ),
    (
        lambda k: k.services.network_changes.rename("default", "n0", "n1", ROOT),
        "network-renamed",
        "/1.0/networks/n1",
        "default",
        {"old_name": "n0"},
    ),
    (
        lambda k: k.services.network_changes.delete("default", "n1", ROOT),
        "network-deleted",
        "/1.0/networks/n1",
        "default",
        {},
    ),
    (
        lambda k: k.services.trust.accept(CertificatesPost(type="client", certificate=CERTIFICATE), ROOT),
        "certificate-created",
        f"/1.0/certificates/{PRINT}",
        None,
        {},
    ),
    (
        lambda k: k.services.trust.update(PRINT, CertificatePut(name="n", type="client"), ROOT),
        "certificate-updated",
        f"/1.0/certificates/{PRINT}",
        None,
        {},
    ),
    (
        lambda k: k.services.trust.remove(PRINT[:12], ROOT),
        "certificate-deleted",
        f"/1.0/certificates/{PRINT}",
        None,
        {},
    ),
    (
        lambda k: k.services.warnings.set_status(warning(k), "acknowledged", ROOT),
        "warning-acknowledged",
        "/1.0/warnings/",
        None,
        {},
    ),
    (lambda k: k.services.warnings.set_status(warning(k), "new", ROOT), "warning-reset", "/1.0/warnings/", None, {}),
    (lambda k: k.services.warnings.delete(warning(k), ROOT), "warning-deleted", "/1.0/warnings/", None, {}),
    (
        lambda k: groups(k).create(ClusterGroupPost(name="g"), ROOT),
        "cluster-group-created",
        "/1.0/cluster/groups/g",
        "default",
        {},
    ),
    (
        lambda k: groups(k).patch("g", ClusterGroupPut(description="d"), ROOT),
        "cluster-group-updated",
        "/1.0/cluster/groups/g",
        "default",
        {},
    ),
    (
        lambda k: groups(k).rename("g", "h", ROOT),
        "cluster-group-renamed",
        "/1.0/cluster/groups/h",
        "default",
        {},
    ),
    (lambda k: groups(k).delete("h", ROOT), "cluster-group-deleted", "/1.0/cluster/groups/h", "default", {}),
]

REFUSED: list[tuple[Step, type[Exception], str]] = [
    (lambda k: k.services.projects.delete("default", ROOT), ForbiddenError, "The 'default' project cannot be deleted"),
    (lambda k: k.services.projects.create(ProjectsPost(name="a b"), ROOT), BadRequestError, "may not contain spaces"),
    (lambda k: k.services.profiles.delete("default", "default", ROOT), ForbiddenError, "cannot be deleted"),
    (lambda k: k.services.profiles.create("nope", ProfilesPost(name="p"), ROOT), NotFoundError, "Project not found"),
    (
        lambda k: k.services.storage.create(PoolsPost(name="s", driver="nope"), caller=ROOT),
        MemberError,
        "Unknown driver",
    ),
    (lambda k: k.services.network_changes.delete("default", "nope", ROOT), NotFoundError, "not found"),
    (lambda k: k.services.warnings.delete("nope", ROOT), NotFoundError, "Warning not found"),
    (lambda k: k.services.config.patch({"nope": "1"}, ROOT), BadRequestError, "nope"),
    (
        lambda k: k.services.trust.accept(CertificatesPost(type="client", certificate=CERTIFICATE), LIMITED),
        ForbiddenError,
        "not authorized",
    ),
]


async def test_every_change_is_told_once_with_who_asked_for_it(tmp_path):
    async with running_services(tmp_path) as kit:
        await kit.services.warnings.raised(WarningKind.POOL_UNAVAILABLE, "m")
        for step, action, source, project, context in STORY:
            if action == "cluster-group-created":
                await kit.become_clustered()
            kit.told.events.clear()
            await step(kit)
            ((told, where, told_project, told_context, caller),) = kit.told.events
            assert (told, told_project, told_context, caller) == (action, project, context, ROOT)
            assert where.startswith(source) if source.endswith("/") else where == source


async def test_what_is_refused_is_not_told(tmp_path):
    async with running_services(tmp_path) as kit:
        for step, error, text in REFUSED:
            with pytest.raises(error, match=text):
                await step(kit)
        assert kit.told.events == []


async def test_what_a_tenant_may_know_is_decided_without_any_door(tmp_path):
    async with running_services(tmp_path) as kit:
        services = kit.services
        await services.config.patch({"user.a": "1"}, ROOT)
        await services.storage.create(PoolsPost(name="s", driver="dir", config={"user.a": "1"}), caller=ROOT)
        for name in ("blue", "red"):
            await services.projects.create(ProjectsPost(name=name), ROOT)
        for caller, projects, value in ((ROOT, {"default", "blue", "red"}, "1"), (LIMITED, {"blue"}, None)):
            assert {one.project for one in services.profiles.list(None, caller)} == projects
            server = await services.server.shown_to(caller, "blue")
            shown = (server, services.storage.get("s", None, caller), *services.storage.list("blue", caller))
            assert [one.config.get("user.a") for one in shown] == [value] * 3
