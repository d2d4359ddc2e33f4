"""What goes with a project, from the disks of two members."""

from __future__ import annotations

import os
from typing import Any
from unittest.mock import Mock

import pytest
from instance_kit import ignore, machines, until

from incus_actors.errors import BadRequestError
from incus_actors.model.instances import InstanceSource, InstancesPost
from incus_actors.model.resources import ProjectPut
from incus_actors.model.volumes import VolumesPost
from incus_actors.services.projects.contents import ProjectContents
from incus_actors.services.projects.projects import ProjectService
from incus_actors.state.queries import plans as plan_queries

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

ROOT = {"root": {"type": "disk", "path": "/", "pool": "local"}}


async def test_a_project_goes_with_all_that_it_has_and_nothing_else(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as (first, second):
        await first.add_image()
        await first.create("kept", start=True)
        await first.execute("INSERT INTO projects (name, description) VALUES ('p', '')", topic="projects")
        volumes = "INSERT INTO projects_config (project_id, key, value) VALUES (2, 'features.storage.volumes', 'true')"
        await first.execute(volumes, topic="projects")
        for machine, name in ((first, "c1"), (second, "c2")):
            await machine.server.consensus.read_barrier()
            source = InstanceSource(type="image", alias="tiny")
            protected = {"security.protection.delete": "true"}
            post = InstancesPost(name=name, source=source, profiles=[], devices=ROOT, config=protected, start=True)
            creator = machine.instances.creator
            await creator.create(creator.check("p", post), ignore)
        await first.volumes.life.create("local", "p", VolumesPost(name="v", config={}))
        assert (sorted(first.driver.running), list(second.driver.running)) == (["kept", "p_c1"], ["p_c2"])

        nothing: Any = None  # it has no networks
        projects = ProjectService(
            consensus=first.server.consensus,
            database=first.database,
            lifecycle=first.host.lifecycle,
            contents=ProjectContents(first.host, nothing),
        )
        await projects.delete("p", force=True)
        assert (list(first.driver.running), second.driver.running) == (["kept"], {})
        assert [project.name for project in projects.list()] == ["default"]
        await until(lambda: plan_queries.plans(first.database) == [])
        for machine in (first, second):
            pool = machine.server.directory / "storage-pools/local"
            assert not list(pool.glob("*/p_*")), "files of the project"
        assert first.volume("kept").exists()


async def test_instances_keep_what_their_project_borrows(tmp_path):
    """With volumes of its own the attached one was not found, and was nobody's in "default"."""
    async with machines(tmp_path) as (machine,):
        server, creator, nothing = machine.server, machine.instances.creator, Mock()
        projects = ProjectService(
            consensus=server.consensus, database=server.database, lifecycle=nothing, contents=nothing
        )
        await machine.execute("INSERT INTO projects (name, description) VALUES ('p', '')", topic="projects")
        await machine.volumes.life.create("local", "p", VolumesPost(name="v", config={}))
        disk = {"type": "disk", "pool": "local", "source": "v", "path": "/v"}
        post = InstancesPost(name="c1", source=InstanceSource(type="none"), devices={"v": disk})
        await creator.create(creator.check("p", post), ignore)
        for feature in ("features.storage.volumes", "features.profiles", "features.networks"):
            with pytest.raises(BadRequestError, match="cannot be enabled on non-empty projects"):
                await projects.update("p", ProjectPut(config={feature: "true"}), patch=True)
