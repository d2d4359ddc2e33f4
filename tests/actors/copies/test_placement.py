"""Who may have copies."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from copies_kit import Trees
from instance_kit import machines

from incus_actors.actors.copies.placement import CopyPlacementActor
from incus_actors.actors.instances.copies import SharedPools
from incus_actors.domain.leases.flapping import Flapping


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_a_project_has_copies_only_where_it_may_have_instances(tmp_path: Path) -> None:
    """A tenant names another member with `user.actors.ha.targets`, or nobody: its disk was sent there all the same."""
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        machine.storage.generations = Trees(machine.storage)
        await machine.create("c1", config={"user.actors.ha": "auto", "user.actors.ha.targets": "m2, m3"})
        for number in (2, 3):
            await machine.execute(
                "INSERT INTO nodes (id, name, address, schema, api_extensions)"
                f" VALUES ({number}, 'm{number}', 'a{number}', 1, 1)"
            )
            await machine.execute(
                f"INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (1, {number}, 1)"
            )
        await machine.execute("INSERT INTO cluster_groups (id, name, description) VALUES (9, 'theirs', '')")
        await machine.execute("INSERT INTO nodes_cluster_groups (node_id, group_id) VALUES (3, 9)")
        placement = CopyPlacementActor(machine.host, machine.server.heartbeats, 1, Flapping())

        def able() -> frozenset[int]:
            with machine.database.snapshot() as snapshot:
                return placement._wanted(snapshot)[0].able

        def same_files() -> set[int]:
            return set(SharedPools(machine.host, machine.server.actors).ages(machine.host.record(1)))

        assert able() == {2, 3}
        for member in (1, 3):
            await machine.execute(
                "INSERT INTO storage_volumes (name, storage_pool_id, node_id, type, project_id) VALUES ('data', 1, ?, 2, 1)",
                member,
            )
        disk = {"type": "disk", "path": "/data", "pool": "local", "source": "data"}
        await machine.execute("INSERT INTO instances_devices (id, instance_id, name, type) VALUES (99, 1, 'data', 2)")
        for key, value in disk.items():
            await machine.execute(
                "INSERT INTO instances_devices_config (instance_device_id, key, value) VALUES (99, ?, ?)", key, value
            )
        assert able() == {2}, "the other one has a volume of that name"
        await machine.execute("DELETE FROM instances_devices WHERE id = 99")
        for key, value, members in (
            ("restricted", "true", {1, 2, 3}),  # restricted.cluster.target: it names no members
            ("restricted.cluster.target", "allow", {2, 3}),
            ("restricted.cluster.groups", "theirs", {3}),
        ):
            await machine.execute(
                f"INSERT INTO projects_config (project_id, key, value) VALUES (1, '{key}', '{value}')"
            )
            assert able() == members
        shared = (
            "INSERT INTO storage_pools_config (storage_pool_id, key, value) VALUES (1, 'user.actors.shared', 'true')"
        )
        await machine.execute(shared)
        assert same_files() == {3}
