"""Keep of recorded commands what a replay needs: one line of JSON for each.

usage: tests/contract/condense.py RECORDING.json... >> tests/contract/recordings.jsonl
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

#: `GET /1.0` begins every command, and tells mostly of the machine: one recording with all of it is enough.
WHOLE = "info-clustered"


#: Stands for the bytes of an image: a replay sends its own.
BYTES = "<bytes>"
_HEADERS = ("content-disposition", "content-type", "x-incus-")


def _content(body: Any) -> Any:
    return BYTES if isinstance(body, dict) and "_binary_len" in body else body


def _headers(message: dict[str, Any]) -> dict[str, str]:
    """Return what says of bytes what they are."""
    return {name: value for name, value in message["headers"] if name.lower().startswith(_HEADERS)}


def condensed(name: str, recording: dict[str, Any]) -> dict[str, Any]:
    """Return the requests and answers of one command, without upgrades, streams and headers that say nothing."""
    kept = []
    for exchange in recording["exchanges"]:
        request, response = exchange.get("request"), exchange.get("response")
        if not request or not response or response["status"] == 101 or not isinstance(response.get("body"), dict):
            continue
        body = response["body"]
        if request["path"].partition("?")[0] == "/1.0" and body.get("metadata") and name != WHOLE:
            body = {**body, "metadata": None}
        exchange = {
            "method": request["method"],
            "path": request["path"],
            "if_match": any(header.lower() == "if-match" for header, _ in request["headers"]),
            "body": _content(request.get("body")),
            "status": response["status"],
            "answer": _content(body),
        }
        if exchange["body"] is not None and not isinstance(exchange["body"], dict):
            exchange["headers"] = _headers(request)
        if exchange["answer"] == BYTES:
            exchange["answer_headers"] = _headers(response)
        kept.append(exchange)
    error = recording["stderr"].partition("Error: ")[2].partition("\n")[0]
    return {"name": name, "command": recording["command"], "error": error, "exchanges": kept}


def main() -> None:
    """Read the files that are named, write lines."""
    for path in map(Path, sys.argv[1:]):
        line = condensed(path.stem, json.loads(path.read_text()))
        print(json.dumps(line, separators=(",", ":"), ensure_ascii=False))


if __name__ == "__main__":
    main()
