"""A list reads the rows first, and asks the members afterwards."""

from __future__ import annotations

from instance_kit import ignore, machines

from incus_actors.actors.instances.states import ask_states
from incus_actors.services.instances import instances


async def test_what_goes_or_moves_in_between_is_no_error(tmp_path, monkeypatch):
    async with machines(tmp_path, 2, clustered=True) as (first, second):
        await second.add_image()
        for name in ("moves", "goes", "stays"):
            await second.create(name)
        await first.server.consensus.read_barrier()

        async def late(*arguments, full):
            await second.instances.life.delete("default", "goes")
            await second.instances.moves.move(second.instances.moves.to_member(1, 1), ignore)
            await first.server.consensus.read_barrier()
            return await ask_states(*arguments, full=full)

        monkeypatch.setattr(instances, "ask_states", late)
        found = await first.instances.life.list_instances(None, full=False)
        assert [(one.name, one.status, one.location) for one in found] == [
            ("moves", "Stopped", "node1"),
            ("stays", "Stopped", "node2"),
        ]
