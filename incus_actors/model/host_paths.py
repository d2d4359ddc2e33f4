"""Errors as who is no administrator reads them: without the places of this host.

Owns which paths are the host's. Asked for each refusal and each operation that fails; programs and the kernel name files wherever they
like, so no single message could see to it. Must never change a path in an instance, or an address: those are the caller's own words.
"""

from __future__ import annotations

import logging
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from incus_actors.model.caller import Caller

_log = logging.getLogger(__name__)

_PATH: Final = re.compile(r"""(?<![\w:/.])/[^\s"'(),;:]+""")
#: Pools of other members, whose directories may be elsewhere; control groups, what is below /run, the daemon's own code
_OURS: Final = re.compile(r"/storage-pools/|/incus[-_]actors")
#: What a terminal takes for an order: errors repeat what tenants' servers have said, and operators read them, too
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def told_to(caller: Caller | None, text: str, directory: Path | None) -> str:
    """Return an error for a caller, None: the daemon itself. The log has what is left out."""
    if caller is None or caller.unlimited:
        return text
    shown = told_to_all(text, directory)
    if shown != _CONTROLS.sub("?", text):
        _log.info("%s is told less than: %s", caller.username[:12] or "a stranger", text)
    return shown


def told_to_all(text: str, directory: Path | None) -> str:
    """Return an error for anybody: of a path in `directory`, the daemon's own, and in its other places only the last name is left."""

    def shortened(found: re.Match[str]) -> str:
        path = found[0]
        is_ours = f"{path}/".startswith(f"{directory}/") or (not path.startswith("/1.0/") and _OURS.search(path))
        return f".../{path.rstrip('/').rpartition('/')[2]}" if is_ours else path

    return _CONTROLS.sub("?", _PATH.sub(shortened, text))
