"""What is written down of images that other servers have."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from state_kit import NOW, ScratchState

from incus_actors.actors.host import ImagePins
from incus_actors.actors.images.downloads import Download, DownloadsActor, Obtain, Wish
from incus_actors.actors.images.images import Reconcile
from incus_actors.actors.runtime.actor import Later
from incus_actors.drivers.images.base import ImageFiles, ImageMetadata
from incus_actors.drivers.images.sources import Offer, RemoteImages
from incus_actors.drivers.images.web import Web
from incus_actors.errors import ApiError, BadRequestError, MemberError, OutcomeUnknownError
from incus_actors.model.images import ImageOrigin
from incus_actors.model.transaction import NOTHING


async def test_an_image_that_a_tenant_names_has_few_properties(tmp_path: Path) -> None:
    """It may belong to a project that has no limit, and everybody reads its properties."""
    state = ScratchState(tmp_path)

    async def commit(transaction: Any) -> None:
        assert state.run(transaction).applied

    host = SimpleNamespace(database=lambda: state.database, member_id=lambda: 1, now=lambda: NOW, commit=commit)
    downloads = DownloadsActor(cast(Any, host), cast(Any, None), lambda *_given: NOTHING)

    async def register(number: int, *, confined: bool) -> None:
        fingerprint = f"{number:064x}"
        offer = Offer(fingerprint, "container", "x86_64", 1, properties={f"{key:03}": "" for key in range(number)})
        files = ImageFiles(fingerprint, tmp_path, None, 1, "tar", "")
        origin = ImageOrigin(protocol="incus", server="https://evil", confined=confined)
        await downloads._register(origin, Wish("default", cached=True), offer, files, ImageMetadata("x86_64", 0))

    with pytest.raises(MemberError, match="are too long"):
        await register(70, confined=True)
    await register(60, confined=True)
    await register(71, confined=False)
    assert state.database.scalar("SELECT COUNT(*) FROM images_properties") == 131
    state.close()


async def test_the_files_that_came_stay_while_their_row_is_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another one, who wanted the same bytes, may be refused his row in the same moment, and has them removed."""

    async def nothing() -> None:
        pass

    consensus = SimpleNamespace(read_barrier=nothing, status=lambda: SimpleNamespace(leader=0))
    host = SimpleNamespace(pins=ImagePins(), consensus=lambda: consensus, member_id=lambda: 1)
    downloads, fingerprint, held = (
        DownloadsActor(cast(Any, host), RemoteImages(Web()), cast(Any, None)),
        "a" * 64,
        list[bool](),
    )
    came = Offer(fingerprint, "container", "x86_64", 1), ImageFiles(fingerprint, tmp_path, None, 1, "tar", ""), None

    async def transfer(*_: object) -> object:
        return came

    told = list[object]()
    downloads.context = cast(
        Any, SimpleNamespace(system=SimpleNamespace(ref=lambda _path: SimpleNamespace(tell=told.append)))
    )
    answers: list[ApiError | None] = [None, BadRequestError("Too many"), OutcomeUnknownError("Nobody knows")]

    async def register(*_: object) -> None:
        held.append(host.pins.held(fingerprint))
        if (answer := answers.pop(0)) is not None:
            raise answer

    monkeypatch.setattr(downloads, "_owner", lambda _wish: 1)
    monkeypatch.setattr(downloads, "_transfer", transfer)
    monkeypatch.setattr(downloads, "_register", register)
    origin = ImageOrigin(protocol="incus", server="https://images", alias="debian/13")
    assert await downloads._download(origin, Wish("default")) == fingerprint
    assert held == [True]
    with pytest.raises(BadRequestError):
        await downloads._download(origin, Wish("default"))
    assert told == [Reconcile(fingerprint)]
    with pytest.raises(OutcomeUnknownError):
        await downloads._download(origin, Wish("default"))
    assert told == [Reconcile(fingerprint)], "the row may still come"


async def test_whatever_a_server_leads_to_ends_nobody_elses_downloads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A redirect to port 99999 did, and so did an image for a machine that there isn't, whose file stayed."""

    async def nothing() -> None:
        pass

    consensus = SimpleNamespace(read_barrier=nothing, status=lambda: SimpleNamespace(leader=0))
    host = SimpleNamespace(pins=ImagePins(), consensus=lambda: consensus, member_id=lambda: 1)
    downloads, fingerprint, told = (
        DownloadsActor(cast(Any, host), RemoteImages(Web()), cast(Any, None)),
        "a" * 64,
        list[object](),
    )
    downloads.context = cast(
        Any, SimpleNamespace(system=SimpleNamespace(ref=lambda _path: SimpleNamespace(tell=told.append)))
    )
    came = Offer(fingerprint, "container", "abacus", 1), ImageFiles(fingerprint, tmp_path, None, 1, "tar", ""), None
    transfers: list[object] = [ValueError("Port out of range 0-65535"), came]

    async def transfer(*_: object) -> object:
        if isinstance(answer := transfers.pop(0), Exception):
            raise answer
        return answer

    async def register(*_: object) -> None:
        raise ValueError('Architecture isn\'t supported: "abacus"')

    monkeypatch.setattr(downloads, "_owner", lambda _wish: 1)
    monkeypatch.setattr(downloads, "_transfer", transfer)
    monkeypatch.setattr(downloads, "_register", register)
    origin = ImageOrigin(protocol="incus", server="https://images", alias="debian/13")
    for message, text in (
        (Download(origin, Wish("default")), "Port out of range"),
        (Obtain(origin, Wish("default"), 1, lambda *_: None), "Architecture isn't supported"),
    ):
        answer = cast(Later, await downloads.receive(message))
        with pytest.raises(MemberError, match=f"^Failed getting image: {text}"):
            await answer.work
    assert told == [Reconcile(fingerprint)]
