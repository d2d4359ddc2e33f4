"""An image server of one's own: a simplestreams tree of small images, served over HTTPS as any web server would.

Owns the tree's layout and the server's thread; used by tests, benchmarks and by hand beside a real Incus. The faults that
it can show are those of real servers and networks. Must never listen anywhere but where it is told.
"""

from __future__ import annotations

import hashlib
import io
import json
import ssl
import sys
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, BinaryIO, Self

from msgspec import Struct, field

_CHUNK_BYTES = 64 << 10


class Product(Struct, frozen=True):
    """One image that is offered: its names and files. `files`: ftype (squashfs, root.tar.xz, …) to path."""

    name: str
    metadata: Path
    files: Mapping[str, Path]
    aliases: Sequence[str] = ()
    version: str = "20260101_00:00"
    architecture: str = "amd64"
    fields: Mapping[str, Any] = field(default_factory=dict)


_COMBINED = {
    "squashfs": "combined_squashfs_sha256",
    "root.tar.xz": "combined_rootxz_sha256",
    "disk-kvm.img": "combined_disk-kvm-img_sha256",
}


def write_tree(root: Path, products: Sequence[Product]) -> Path:
    """Write (or add to) a simplestreams tree below `root`; return it. The files are linked, not copied."""
    listing = root / "streams/v1/images.json"
    listing.parent.mkdir(parents=True, exist_ok=True)
    content = json.loads(listing.read_text()) if listing.exists() else _EMPTY
    entries: dict[str, Any] = dict(content["products"])
    for product in products:
        directory = f"images/{product.name.replace(':', '/')}/{product.version.replace(':', '')}"
        metadata = _item(root, directory, "incus.tar.xz", product.metadata)
        items = {"incus.tar.xz": metadata}
        for ftype, path in product.files.items():
            items[ftype] = _item(root, directory, ftype, path)
            metadata[_COMBINED[ftype]] = _sha256(product.metadata, path)
        system, release, _arch, variant = product.name.split(":")
        entry = entries.setdefault(product.name, {"versions": {}})
        entry |= {
            "aliases": ",".join(product.aliases),
            "arch": product.architecture,
            "os": system.capitalize(),
            "release": release,
            "release_title": release,
            "variant": variant,
            "requirements": {},
            **product.fields,
        }
        entry["versions"][product.version] = {"items": items}
    listing.write_text(json.dumps({**content, "products": entries}))
    index = {"datatype": "image-downloads", "path": "streams/v1/images.json", "format": "products:1.0"}
    text = json.dumps({"format": "index:1.0", "index": {"images": {**index, "products": sorted(entries)}}})
    (root / "streams/v1/index.json").write_text(text)
    return root


_EMPTY: dict[str, Any] = {
    "content_id": "images",
    "datatype": "image-downloads",
    "format": "products:1.0",
    "products": {},
}


def _item(root: Path, directory: str, ftype: str, path: Path) -> dict[str, Any]:
    target = root / directory / ftype
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)
    target.symlink_to(path.resolve())
    size = path.stat().st_size
    return {"ftype": ftype, "path": f"{directory}/{ftype}", "sha256": _sha256(path), "size": size}


def _sha256(*paths: Path) -> str:
    found = hashlib.sha256()
    for path in paths:
        with path.open("rb") as file:
            while chunk := file.read(1 << 20):
                found.update(chunk)
    return found.hexdigest()


class Faults(Struct):
    """What goes wrong. `cut_after`: a connection ends after so many bytes of a body, `cuts` times. `damaged`: paths whose
    bytes are others. `answers`: path to (status, headers, body)."""

    cut_after: int = 0
    cuts: int = 0
    damaged: set[str] = field(default_factory=set)
    answers: dict[str, tuple[int, dict[str, str], bytes]] = field(default_factory=dict)
    slow_s: float = 0.0  #: between two chunks
    whole_only: bool = False  #: it doesn't know ranges


class ImageServer:
    """Serves a tree until it is closed. `requests` counts (method, path)."""

    def __init__(
        self,
        root: Path,
        *,
        host: str = "127.0.0.1",
        port: int = 0,
        certificate: Path | None = None,
        key: Path | None = None,
    ) -> None:
        self.root = root
        self.faults = Faults()
        self.requests: Counter[tuple[str, str]] = Counter()
        self.sent_bytes: Counter[str] = Counter()
        self._server = _Server((host, port), partial(_Handler, self))
        self._server.daemon_threads = True
        if certificate is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate, key)
            self._server.socket = context.wrap_socket(
                self._server.socket, server_side=True, do_handshake_on_connect=False
            )
        scheme = "http" if certificate is None else "https"
        self.url = f"{scheme}://{host}:{self._server.server_address[1]}"
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class _Server(ThreadingHTTPServer):
    """Says nothing of clients that leave, or that speak HTTP where TLS is spoken: a real Incus tries that first."""

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Tell of what is not the network's fault."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    """GET and HEAD of files, with ETag and Range."""

    protocol_version = "HTTP/1.1"

    def __init__(self, server: ImageServer, *arguments: Any) -> None:
        self._images = server
        super().__init__(*arguments)

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the library's name
        """Say nothing: the counters know."""

    def do_HEAD(self) -> None:
        """Answer with headers alone."""
        self._answer()

    def do_GET(self) -> None:
        """Answer with a file, or the rest of it."""
        self._answer()

    def _answer(self) -> None:
        path = self.path.partition("?")[0]
        self._images.requests[self.command, path] += 1
        if path in self._images.faults.answers:
            status, headers, body = self._images.faults.answers[path]
            self._head(status, {"Content-Length": str(len(body)), **headers})
            self._body(path, io.BytesIO(body), len(body))
            return
        file = self._images.root / path.lstrip("/")
        if ".." in path or not file.is_file():
            self._head(404, {"Content-Length": "0"})
            return
        found = file.stat()
        etag = f'"{found.st_mtime_ns:x}-{found.st_size:x}"'
        if self.headers.get("If-None-Match") == etag:
            self._head(304, {"Etag": etag})
            return
        begin = 0
        wanted = "" if self._images.faults.whole_only else self.headers.get("Range", "")
        if wanted.startswith("bytes=") and wanted.endswith("-"):
            begin = int(wanted[6:-1])
        headers = {"Etag": etag, "Content-Length": str(found.st_size - begin)}
        if begin:
            headers["Content-Range"] = f"bytes {begin}-{found.st_size - 1}/{found.st_size}"
        self._head(206 if begin else 200, headers)
        with file.open("rb") as content:
            content.seek(begin)
            self._body(path, content, found.st_size - begin)

    def _head(self, status: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def _body(self, path: str, body: BinaryIO, left: int) -> None:
        if self.command == "HEAD":
            return
        faults = self._images.faults
        cut = 0 < faults.cut_after < left and faults.cuts > 0
        if cut:
            faults.cuts -= 1
            left = faults.cut_after
        try:
            while left and (piece := body.read(min(left, _CHUNK_BYTES))):
                left -= len(piece)
                if path in faults.damaged:
                    piece = bytes(byte ^ 0xFF for byte in piece)
                self._images.sent_bytes[path] += len(piece)  # first: whoever has read it may look at once
                self.wfile.write(piece)
                if faults.slow_s:
                    time.sleep(faults.slow_s)
        except OSError:  # the client has gone
            self.close_connection = True
        if cut:
            self.close_connection = True
            self.connection.close()


def main() -> None:
    """Serve `ROOT PORT CERTIFICATE KEY` on the loopback until killed: for a network namespace of its own."""
    root, port, certificate, key = sys.argv[1:]
    with ImageServer(Path(root), port=int(port), certificate=Path(certificate), key=Path(key)):
        threading.Event().wait()


if __name__ == "__main__":
    main()
