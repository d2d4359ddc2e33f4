"""Logging: one set-up for the daemon, text for people and JSON for machines.

Called once by the composition root; everyone logs through stdlib `logging`, fields through `extra=`. Written on
stdlib alone: structlog would cost 5 MB and 80 ms of every daemon (it imports rich) for what two formatters do.
Must never block the consensus thread: it logs rarely.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from pathlib import Path

RECORD_CHARACTERS_MAX = 16 << 10
_PLAIN = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
#: Errors repeat what callers gave: none of it may look like a line of its own, or steer a terminal.
_HARMLESS = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160)) if code != 9} | {10: "\n\t"}


def _fields(record: logging.LogRecord) -> dict[str, object]:
    return {name: value for name, value in vars(record).items() if name not in _PLAIN}


def _moment(record: logging.LogRecord) -> str:
    stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{stamp}.{int(record.msecs):03d}Z"


def _short(text: str) -> str:
    """Leave out the middle of what is too long: errors repeat values of requests, and those may be of a mebibyte."""
    half = RECORD_CHARACTERS_MAX // 2
    return text if len(text) <= RECORD_CHARACTERS_MAX else f"{text[:half]} … {text[-half:]}"


class TextFormatter(logging.Formatter):
    """`2026-11-21T02:23:51.123Z [info] what happened field=value`."""

    def format(self, record: logging.LogRecord) -> str:
        """Return one line, and a traceback below it."""
        fields = "".join(f" {name}={value!r}" for name, value in _fields(record).items())
        line = f"{_moment(record)} [{record.levelname.lower()}] {record.getMessage()}{fields}"
        text = f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line
        return _short(text).translate(_HARMLESS)


class JsonFormatter(logging.Formatter):
    """One JSON object a line: timestamp, level, logger, event, the fields, exception."""

    def format(self, record: logging.LogRecord) -> str:
        """Return one line."""
        row: dict[str, object] = {
            "timestamp": _moment(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": _short(record.getMessage()),
            **_fields(record),
        }
        if record.exc_info:
            row["exception"] = _short(self.formatException(record.exc_info))
        return json.dumps(row, default=str)


def _is_news(record: logging.LogRecord) -> bool:
    """What is no HTTP at all gets its answer; a traceback of each would let strangers fill the disk. Nor is it news that a client has
    left in the middle of an answer."""
    if record.name == "asyncio":  # it says so for each write
        return record.msg not in ("SSL connection is closed", "socket.send() raised exception.")
    error = record.exc_info[1] if record.exc_info else None
    return type(error).__module__ != "aiohttp.http_exceptions" and not isinstance(error, ConnectionResetError)


def configure(*, level: int, log_format: str, logfile: Path | None = None) -> None:
    """Send every record to stderr, or to `logfile`, as "text" or "json" lines."""
    handler: logging.Handler = (
        logging.FileHandler(logfile, encoding="utf-8", errors="backslashreplace")
        if logfile
        else logging.StreamHandler(sys.stderr)
    )
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level)
    logging.getLogger("asyncio").setLevel(max(level, logging.WARNING))
    for library in ("asyncio", "aiohttp.server"):
        logging.getLogger(library).addFilter(_is_news)
