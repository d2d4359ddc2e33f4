"""What a server had written before it died is kept, whatever else there is."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import pytest
from instance_kit import machines
from state_kit import miscounted

from incus_actors.actors.copies.losers import Losers
from incus_actors.drivers.storage.specs import Usage, VolumeSpec
from incus_actors.errors import MemberError
from incus_actors.model.instances import InstanceSource
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.model.volumes import VolumesPost
from incus_actors.state.queries import volumes

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


@pytest.fixture
async def one(tmp_path: Any) -> Any:
    """A member with an instance "c1", whose root volume has a file "mine"."""
    async with machines(tmp_path) as (found,):
        await found.create("c1", source=InstanceSource(type="none"))
        (found.volume("c1") / "mine").touch()
        yield found


async def keep(one: Any) -> None:
    record = one.host.record(1)
    await Losers(one.host, one.server.actors).keep(record, one.host.volume_of(record), None)


def kept(one: Any) -> list[tuple[Phase | None, bool]]:
    """Return of each custom volume its phase, and whether it has the file."""
    place = one.volume("c1").parent.with_name("custom")
    rows = volumes.volumes(one.host.database(), type_="custom")
    assert all(row.name.startswith("c1.lost-") for row in rows)
    return [(row.phase, (place / f"default_{row.name}/mine").exists()) for row in rows]


async def test_it_is_kept_for_a_project_that_may_have_nothing_more(one: Any) -> None:
    for key, value in (("restricted", "true"), ("user.actors.database", "1B")):
        await one.execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, ?, ?)", key, value)
    await keep(one)
    assert kept(one) == [(None, True)]
    assert miscounted(one.host.database()) == []
    with pytest.raises(MemberError, match="Reached maximum aggregate value"):
        await one.host.commit(Transaction((Statement("INSERT INTO profiles (name, project_id) VALUES ('q', 1)"),)))


@pytest.mark.parametrize("has_moved", [False, True])
async def test_an_attempt_that_breaks_off_loses_nothing_and_leaves_no_empty_volume(
    one: Any, monkeypatch: pytest.MonkeyPatch, has_moved: bool
) -> None:
    driver = one.host.storage["dir"]
    rename = driver.rename_volume

    async def breaks_off(old: VolumeSpec, new: VolumeSpec) -> None:
        assert kept(one) == [(Phase.CREATING, False)], "its row could be deleted before the files have come"
        if has_moved:
            await rename(old, new)
        raise OSError("broken off")

    monkeypatch.setattr(driver, "rename_volume", breaks_off)
    with pytest.raises(MemberError, match="broken off"):
        await keep(one)
    assert kept(one) == ([(None, True)] if has_moved else [])
    assert (one.volume("c1") / "mine").exists() is not has_moved


@pytest.mark.parametrize("is_gone", [False, True])
async def test_attached_volumes_that_have_lost_their_names_do_not_stay_without_a_row(
    tmp_path: Any, is_gone: bool
) -> None:
    async def whose(volume: VolumeSpec) -> set[str]:
        return set() if volume.name == "nobodys" else {"1-ab"}

    async with machines(tmp_path) as (one,):
        await one.create("c1", source=InstanceSource(type="none"))
        await one.volumes.life.create("local", "default", VolumesPost(name="has_row"))
        record, place = one.host.record(1), one.volume("c1").parent.with_name("custom")
        for name in ("nobodys", "old_name"):
            (place / f"default_{name}").mkdir()
        await Losers(one.host, one.server.actors).see_to_strays(
            cast(Any, SimpleNamespace(whose=whose)),
            one.host.volume_of(record).pool,
            "1-ab",
            None if is_gone else record,
        )
        left = sorted(path.name.removeprefix("default_").partition("-")[0] for path in place.iterdir())
        assert left == ["has_row", "nobodys", *([] if is_gone else ["old_name.lost"])]


async def test_it_counts_with_the_size_that_it_has_not_with_that_of_its_next_life(
    one: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(one.storage, "volume_usage", mock.AsyncMock(return_value=Usage(1, 200 << 20)))
    await keep(one)
    assert volumes.volumes(one.host.database(), type_="custom")[0].config["size"] == f"{200 << 20}B"
