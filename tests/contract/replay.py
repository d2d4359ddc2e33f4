"""Replays one recorded command against a member and says where the answers differ.

Compared are the status, the envelope, the text of errors, and the fields of what comes back with their types: not
values that belong to the other machine (uuids, times, addresses, numbers), nor maps whose keys are data.
"""

from __future__ import annotations

import http.client
import json
import re
import socket
from pathlib import Path
from typing import Any

from condense import BYTES

#: Objects whose keys are data: names of pools, config keys, resources ...
MAPS = frozenset(
    {
        "config",
        "expanded_config",
        "expanded_devices",
        "resources",
        "storage_pools",
        "devices",
        "properties",
        "templates",
        "kernel_features",
        "lxc_features",
    }
)
#: What an operation tells of itself depends on what it does.
OPAQUE = "metadata"
ENVELOPE = ("type", "status", "status_code", "error_code", "error")
_NAMES = re.compile(r"\bnode(\d)\b")
_CHANGING = (
    (re.compile(r"\b[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}\b"), "<uuid>"),
    (re.compile(r"\b[0-9a-f]{64}\b"), "<fingerprint>"),
    (re.compile(r"\d{4}-\d\d-\d\d[T ][\d:.]+(?:Z| \+0000 UTC)?"), "<time>"),
    (re.compile(r"\b\d+\.\d+\.\d+\.\d+(?::\d+)?\b"), "<address>"),
)


def ours(value: Any) -> Any:
    """Our lab calls its members m1, m2, m3."""
    return json.loads(_NAMES.sub(r"m\1", json.dumps(value)))


def normalised(text: str) -> str:
    """Return `text` without what differs from machine to machine."""
    for pattern, mark in _CHANGING:
        text = pattern.sub(mark, text)
    return text


def differences(recorded: Any, answered: Any, where: str = "") -> list[str]:
    """Return where the shape of `answered` is not that of `recorded`."""
    name = where.rpartition(".")[2]
    if recorded is None or answered is None:
        return []  # null and empty are the same to Go
    if name == OPAQUE:
        return []
    if type(recorded) is not type(answered) and not (
        isinstance(recorded, int | float) and isinstance(answered, int | float)
    ):
        return [f"{where}: {type(recorded).__name__} became {type(answered).__name__}"]
    if isinstance(recorded, dict):
        found = []
        if name in MAPS or where.endswith("devices.*"):
            pairs = [(next(iter(recorded.values()), None), next(iter(answered.values()), None))]
            return [d for a, b in pairs for d in differences(a, b, f"{where}.*")]
        added = {"locations"} if "fingerprint" in recorded else set()  # ours say which members have an image's file
        lacking, more = sorted(recorded.keys() - answered.keys()), sorted(answered.keys() - recorded.keys() - added)
        found += [f"{where}.{key}: missing" for key in lacking] + [f"{where}.{key}: not in Incus" for key in more]
        for key in sorted(recorded.keys() & answered.keys()):
            found += differences(recorded[key], answered[key], f"{where}.{key}")
        return found
    if isinstance(recorded, list) and recorded and answered:
        return differences(recorded[0], answered[0], f"{where}[]")
    return []


def _first(operations: Any) -> Any:
    """Return any operation of a list by status, None if there is none."""
    return next((found[0] for found in (operations or {}).values() if found), None)


class Player:
    """Speaks HTTP over one member's unix socket, remembering ETags as the stock client does."""

    def __init__(self, unix_socket: Path) -> None:
        self._socket = unix_socket
        self._etags: dict[str, str] = {}
        self.fetched = b""  #: the file that a replay was given last

    def send(self, method: str, path: str, body: Any, *, if_match: bool) -> tuple[int, Any]:
        """Return status and decoded body."""
        connection = http.client.HTTPConnection("unix.socket", timeout=60)
        connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.sock.settimeout(20)
        connection.sock.connect(str(self._socket))
        headers = {"Content-Type": "application/json", "Connection": "close"}
        if if_match:
            headers["If-Match"] = self._etags.get(path, "")
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            etag = response.getheader("Etag")
            if etag:
                self._etags[path] = etag
            return response.status, json.loads(response.read() or b"null")
        finally:
            connection.close()

    def transfer(
        self, method: str, path: str, data: bytes | None, headers: dict[str, str]
    ) -> tuple[int, dict[str, str], bytes]:
        """Send bytes; return status, headers and bytes."""
        connection = http.client.HTTPConnection("unix.socket", timeout=60)
        connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.sock.connect(str(self._socket))
        try:
            connection.request(method, path, data, {**headers, "Connection": "close"})
            response = connection.getresponse()
            return response.status, dict(response.getheaders()), response.read()
        finally:
            connection.close()

    def ended(self, operation: str) -> dict[str, Any]:
        """Return an operation when it has ended."""
        return dict(self.send("GET", f"/1.0/operations/{operation}/wait", None, if_match=False)[1]["metadata"])


def _described(headers: dict[str, str]) -> dict[str, str]:
    """Return what headers say of bytes; where parts begin is chosen anew each time."""
    wanted = ("Content-Disposition", "Content-Type", "X-Incus-Type")
    return {name: normalised(headers[name]).partition("boundary=")[0] for name in wanted if name in headers}


def replay(recording: dict[str, Any], player: Player, data: bytes = b"") -> list[str]:
    """Send what the stock client sent, `data` where that were the bytes of an image; return the differences of every answer."""
    found: list[str] = []
    operations: dict[str, str] = {}  # theirs to ours
    made = ""  # the fingerprint of what the last operation made
    for number, exchange in enumerate(recording["exchanges"], start=1):
        method, path, body = exchange["method"], exchange["path"], ours(exchange["body"])
        ended: dict[str, Any] = {}
        for theirs in [one for one in operations if one in path]:  # the client asked when it had ended
            path = path.replace(theirs, operations[theirs])
            ended = player.ended(operations[theirs])
            made = (ended["metadata"] or {}).get("fingerprint", "")
        where, recorded = f"{number} {method} {path}", ours(exchange["answer"])
        if exchange.get("answer_headers"):
            status, headers, player.fetched = player.transfer(method, path, None, {})
            told, expected = _described(headers), _described(exchange["answer_headers"])
            if (status, told) != (exchange["status"], expected) or not player.fetched:
                found.append(f"{where}: {exchange['status']} {expected} became {status} {told}")
            continue
        if exchange.get("headers"):
            bytes_ = data if body == BYTES else body.encode()
            status, _, content = player.transfer(method, path, bytes_, exchange["headers"])
            answer = json.loads(content)
        else:
            if made and isinstance(body, dict) and body.get("target"):
                body["target"] = made
            status, answer = player.send(method, ours(path), body, if_match=exchange["if_match"])
        if status != exchange["status"]:
            text = answer.get("error", "") if isinstance(answer, dict) else answer
            found.append(f"{where}: status {exchange['status']} became {status}: {text}")
            continue
        found += [
            f"{where}: {key} {recorded.get(key)!r} became {answer.get(key)!r}"
            for key in ENVELOPE
            if normalised(str(recorded.get(key))) != normalised(str(answer.get(key)))
        ]
        if status == 202:
            operations[recorded["metadata"]["id"]] = answer["metadata"]["id"]
        if ended and (said := recorded["metadata"]["err"]) and normalised(said) != normalised(ended["err"]):
            found.append(f"{where}: {said!r} became {ended['err']!r}")
        if path.partition("?")[0] == "/1.0":
            continue  # hardware, kernel and extensions of another machine: test_server_routes looks at these fields
        if path.partition("?")[0] == "/1.0/operations":  # {"running": [...], ...}
            recorded, answer = ({"metadata": _first(b["metadata"])} for b in (recorded, answer))
        found += [f"{where}{text}" for text in differences(recorded.get("metadata"), answer.get("metadata"))]
    return found + _outcome(recording["error"], [player.ended(one)["err"] for one in operations.values()])


def _outcome(printed: str, errors: list[str]) -> list[str]:
    """Return how operations have ended otherwise than the client told: it hears that from events, which are not replayed."""
    error = normalised("".join(errors))
    same = normalised(ours(printed)).endswith(error) if error else not (printed and errors)
    return [] if same else [f"the end {printed!r} became {error!r}"]
