"""Warns of kernel limits that are too low for what all instances of a server share, and of limits of instances that it can't keep.

Owns these two warnings for each member; told by daemon/member.py at the start, and when this is another member than before. Must never change a
limit: that is the administrator's to do.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

from incus_actors.drivers import cgroups, host_limits
from incus_actors.errors import ApiError
from incus_actors.services.server.warnings import WarningKind, WarningService
from incus_actors.tasks import spawn

_log = logging.getLogger(__name__)

REMEDY: Final = "copy packaging/incus-actors.sysctl.conf to /etc/sysctl.d, and run: sysctl --system"
_KEYS: Final = {"memory": "limits.memory", "pids": "limits.processes"}  #: by the controller that keeps them


class KernelLimits:
    """`certain` returns when the database is as new as the cluster's, and there is a quorum to warn with."""

    def __init__(
        self, warnings: WarningService, member_id: Callable[[], int], certain: Callable[[], Awaitable[None]]
    ) -> None:
        self._warnings = warnings
        self._member_id = member_id
        self._certain = certain
        self._told = 0

    def look(self) -> None:
        """Warn, or resolve what was warned of, once for each member that this one has been."""
        member_id = self._member_id()
        if member_id != self._told:
            self._told = member_id
            spawn(self._tell(member_id), name="warn of kernel limits")

    async def _tell(self, member_id: int) -> None:
        low = ", ".join(host_limits.lacking())
        text = f"one instance could use up what all of them share: {low}; {REMEDY}" if low else ""
        if low:
            _log.warning("the kernel's limits are low: %s", text)
        if unkept := _unkept():
            _log.warning("%s", unkept)
        await self._certain()
        try:
            await self._warnings.tell(WarningKind.CONTROLLERS, unkept, member_id=member_id)
            await self._warnings.tell(WarningKind.KERNEL_LIMITS, text, member_id=member_id)
        except ApiError as error:
            _log.warning("nobody is warned of the kernel's limits: %s", error)


def _unkept() -> str:
    """Return which limits of containers do nothing on this machine, "" if all hold."""
    usable = cgroups.detect().limiting()
    missing = {name: key for name, key in _KEYS.items() if name not in usable}
    if not missing:
        return ""
    return (
        f"containers can exceed {' and '.join(missing.values())}: the control groups have no {' or '.join(missing)} controller; "
        "check the kernel's command line (cgroup_disable, cgroup_enable) and, in a container, what is delegated to it"
    )
