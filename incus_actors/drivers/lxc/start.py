"""From a specification to the init of a running container.

Owns what must be there before liblxc is asked: owners of files, modules, templates, policy, nics. Used by driver.py, which
watches what runs; must never leave nics or groups behind when a start fails.
"""

from __future__ import annotations

import contextlib
import stat
from typing import Final

from incus_actors.drivers import idmap
from incus_actors.drivers.base import DriverError, InstanceSpec
from incus_actors.drivers.child import run_helper
from incus_actors.drivers.forks import Forks
from incus_actors.drivers.instance_directories import make_directories
from incus_actors.drivers.lxc import devices as lxc_devices
from incus_actors.drivers.lxc import disks as lxc_disks
from incus_actors.drivers.lxc import liblxc, notify, seccomp
from incus_actors.drivers.lxc import nics as lxc_nics
from incus_actors.drivers.lxc import nodes as lxc_nodes
from incus_actors.drivers.lxc.config import (
    comes_by_hook,
    host_interface,
    inside_name,
    lxc_config,
    peer_interface,
    seccomp_file,
)
from incus_actors.drivers.lxc.host import LxcHost, load_modules, require_parents
from incus_actors.drivers.networks.network_helper import NetworkHelper
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.templates import apply_pending, report_left_out
from incus_actors.model.config_values import is_true, parse_size

START_S: Final = 60.0  #: the monitor can wait for ever for a child that has died
_MEMORY_TO_START_BYTES: Final = 4 << 20


class Starter:
    """Of one driver."""

    def __init__(self, host: LxcHost, helper: NetworkHelper, forks: Forks) -> None:
        self._host = host
        self._helper = helper
        self._forks = forks

    async def prepare(self, spec: InstanceSpec) -> None:
        """Make the volume fit to start: owners for the id map (unless the mount maps them), directories."""
        make_directories(spec)
        # A link would make the host its root
        if await on_pool(lambda: spec.rootfs.is_symlink() or not spec.rootfs.is_dir()):
            raise DriverError(f"The root file system of {spec.name} is missing: {spec.rootfs}")
        base = (0, 0)
        if not spec.privileged and not await self._host.owners.idmapped_mounts(spec.volume_dir):
            if spec.config.get("raw.idmap"):
                raise DriverError("raw.idmap needs a storage pool whose file system can be mounted with an id map")
            base = idmap.host_base(spec.idmap or idmap.default_idmap())
        protected = is_true(spec.config.get("security.protection.shift"))
        if protected and base != await on_pool(self._host.owners.on_disk, spec.volume_dir):
            raise DriverError("Container is protected against filesystem shifting")
        await self._host.owners.ensure(spec.volume_dir, base)

    async def configuration(self, spec: InstanceSpec) -> tuple[list[tuple[str, str]], InstanceSpec]:
        """Make all that a start needs on this machine; return what liblxc is told, and the instance with its device nodes
        as disks. Raises BadRequestError, DriverError."""
        self._forks.warm_up()
        await self.prepare(spec)
        await on_pool(_check_mount_points, spec)
        await require_parents(spec)
        idmap.check_given(spec.idmap)
        await load_modules(spec.config.get("linux.kernel_modules", ""))
        with contextlib.suppress(FileNotFoundError):
            spec.log_file.rename(spec.log_file.with_suffix(".log.old"))
        skipped = await apply_pending(spec, await on_pool(self._host.owners.on_disk, spec.volume_dir))
        await on_pool(report_left_out, spec, skipped, spec.log_file)
        facts = await self._host.facts(spec)
        items = lxc_config(spec, facts)
        given = lxc_devices.with_nodes(spec)
        lxc_nodes.note(spec, facts.device_rules)
        await lxc_disks.note_wanted(given)
        policy = seccomp.policy(spec.config, restricted=spec.restricted, memory_limited=spec.project_memory_bytes > 0)
        facts.seccomp_file.write_text(policy)
        facts.post_stop_hook.write_text(liblxc.POST_STOP_HOOK)
        (spec.instance_dir / liblxc.REBOOT_MARKER).unlink(missing_ok=True)
        return items, given

    async def run(self, spec: InstanceSpec, items: list[tuple[str, str]]) -> int:
        """Start it; return the pid of its init on the host. Raises DriverError with liblxc's reason."""
        items = [*items, *notify.begin(spec, self._host.lxc_path)]
        await self._host.remove_groups(spec)
        await self._with_nics(spec)
        fields = [("do", "start"), ("name", spec.disk_name), ("path", str(self._host.lxc_path))]
        fields += [("disks", str(wanted)) for wanted in (lxc_disks.start_file(spec),) if wanted.exists()]
        nics = [name for name, device in sorted(spec.devices.items()) if comes_by_hook(spec, device)]
        fields += [("nic", f"{peer_interface(host_interface(spec, name))} {inside_name(spec, name)}") for name in nics]
        fields += [filter_field(spec)]
        fields += [("config", f"{key}={value}") for key, value in items]
        try:
            answer = await run_helper(
                "lxc_helper", ["start"], fields, timeout_s=START_S, begun=await self._forks.begin()
            )
        except (DriverError, TimeoutError) as error:
            await self._host.remove_groups(spec, kill=True)
            await lxc_devices.ended(self._helper, spec)
            excerpt = liblxc.log_excerpt(spec.log_file)
            cause = excerpt.splitlines()[0] if excerpt else str(error)  # the first is the cause
            reason = lxc_disks.start_error(spec) or cause or f"its init has not begun after {START_S:g} s"
            raise DriverError(
                f'Failed to start instance "{spec.name}": {reason}', log_excerpt=excerpt, remedy=_remedy(spec)
            ) from error
        return int(answer["pid"])

    async def _with_nics(self, spec: InstanceSpec) -> None:
        try:
            await lxc_nics.prepare(self._helper, spec)
        except DriverError:
            await lxc_devices.ended(self._helper, spec)
            raise


def filter_field(spec: InstanceSpec) -> tuple[str, str]:
    """Return what the helper is to load beside the policy of the last start, for init and for each command. Raises OSError."""
    return "filter", seccomp.own_filter(seccomp_file(spec).read_text())


def _check_mount_points(spec: InstanceSpec) -> None:
    """Raise DriverError for what liblxc would open in the place of a directory: at a pipe it waits for ever."""
    for name in ("dev", "proc", "sys"):
        with contextlib.suppress(FileNotFoundError):
            if not stat.S_ISDIR((spec.rootfs / name).lstat().st_mode):
                raise DriverError(
                    f'Failed to start instance "{spec.name}": its /{name} is not a directory',
                    remedy=f'"incus file delete {spec.name}/{name}" makes room for one',
                )


def _remedy(spec: InstanceSpec) -> str:
    """Return what in the configuration may have killed a start: liblxc only says that its child doesn't answer."""
    memory = spec.config.get("limits.memory", "")
    if memory and not memory.endswith("%") and parse_size(memory) < _MEMORY_TO_START_BYTES:
        return f'"limits.memory={memory}" may be too little: give it more, with a unit such as MiB'
    if spec.config.get("security.syscalls.allow"):
        return '"security.syscalls.allow" must have all calls that a start needs: try without it'
    return ""
