"""The terminal and the console of Incus' web page, asked for as a browser does: over HTTPS, of a member that has not the instance."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest

from incus_actors.security import certificates
from incus_actors.security.tls import client_context

ASKED = {
    "exec": {"command": ["su", "-l"], "wait-for-websocket": True, "interactive": True, "user": 0, "group": 0},
    "console": {"type": "console", "wait-for-websocket": True, "force": True},
}


@pytest.fixture(scope="module")
def pair(cluster, incus_on, image, tmp_path_factory) -> Iterator[tuple[Path, Path]]:
    """A trusted certificate and its key; the instance "shown" is on m2, with a shell on its console."""
    incus, directory = incus_on(cluster.members[0]), tmp_path_factory.mktemp("browser")
    files, texts = (directory / "crt", directory / "key"), certificates.make_certificate("browser")
    for file, text in zip(files, texts, strict=True):
        file.write_text(text)
    incus("config", "trust", "add-certificate", str(files[0]))
    incus("init", image, "shown", "--target", "m2")
    incus("file", "push", "-", "shown/etc/inittab", input="console::respawn:/bin/sh\n")
    incus("start", "shown")
    yield files
    incus("delete", "-f", "shown")
    incus("config", "trust", "remove", certificates.fingerprint_pem(texts[0]))


@pytest.mark.parametrize("way", ASKED)
async def test_somebody_types_and_is_answered(cluster, pair, way) -> None:
    origin = f"https://{cluster.members[0].https_address}"
    headers = {"Origin": origin, "Sec-Fetch-Site": "same-origin", "User-Agent": "Mozilla/5.0 Gecko/20100101"}
    connector = aiohttp.TCPConnector(ssl=client_context(*pair))
    async with asyncio.timeout(60), aiohttp.ClientSession(origin, connector=connector, headers=headers) as session:
        async with session.post(f"/1.0/instances/shown/{way}?project=default&wait=10", json=ASKED[way]) as answer:
            said = await answer.json()
        url, secrets = f"{said['operation'].partition('?')[0]}/websocket", said["metadata"]["metadata"]["fds"]
        async with (
            session.ws_connect(url, params={"secret": secrets["0"]}, compress=15) as data,
            session.ws_connect(url, params={"secret": secrets["control"]}, compress=15) as control,
        ):
            resize = b'{"command":"window-resize","args":{"height":"31","width":"101"}}'
            await control.send_bytes(resize)  # the page sends everything as bytes
            await data.send_bytes(b"while :; do stty size; echo $((6 * 7))=; sleep 0.1; done\r")
            seen = b""
            while (b"31 101" if way == "exec" else b"42=") not in seen:
                seen += await data.receive_bytes()
            await control.send_frame(b"", aiohttp.WSMsgType.CLOSE)
            assert (await control.receive())[:2] == (
                aiohttp.WSMsgType.CLOSE,
                0,
            )  # with any code the page shows an error
