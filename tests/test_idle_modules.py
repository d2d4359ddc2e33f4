"""What a real daemon has imported while it idles, and once there is something to take over (docs/lazy-loading.md)."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

from incus_actors.testing.lab.cluster import wait_for
from incus_actors.testing.lab.processes import LabMember

OWN_MAX = 559  #: each costs about 25 KiB and a third of a millisecond of the start
OF_SOME_MACHINES = ("drivers.storage.zfs", "drivers.storage.lvm")  #: imported where their tools are installed
#: Each stands for much that it imports in turn
OF_A_TAKEOVER = {
    "actors.instances.instance",
    "actors.instances.recovery",
    "drivers.lxc.nics",
    "drivers.lxc.start",
    "services.instances.create",
}
OF_OTHER_WORK = {
    "actors.cluster.evacuation_plans",
    "drivers.images.web",
    "drivers.qemu.domain",
    "services.images.images",
    "services.networks.changes",
    "services.protection.status",
    "services.storage.volumes",
}
DAEMON = """
import os, pathlib, runpy, signal, sys
def tell(*_):
    written = pathlib.Path(os.environ["INCUS_DIR"], "modules.new")
    written.write_text(" ".join(list(sys.modules)))
    written.rename(written.with_suffix(""))
signal.signal(signal.SIGUSR2, tell)
runpy.run_module("incus_actors.cli.daemon", run_name="__main__", alter_sys=True)
"""


def own_modules(member: LabMember) -> set[str]:
    told = member.directory / "modules"
    told.unlink(missing_ok=True)
    member.signal(signal.SIGUSR2)
    wait_for(told.exists, "the list of modules")
    return {name.partition(".")[2] for name in told.read_text().split() if name.startswith("incus_actors.")}


def test_an_idle_daemon_imports_what_it_uses_until_a_takeover_may_come(tmp_path: Path) -> None:
    member = LabMember("m1", tmp_path / "m1", "127.0.0.1", command=(sys.executable, "-c", DAEMON))
    member.start()
    try:
        member.wait_until_ready()
        member.client.run("PATCH", "/1.0", {"config": {"user.color": "red"}})
        for path in ("/1.0", "/1.0/instances?recursion=2"):
            member.client.get(path)
        idle = own_modules(member)
        early = sorted(idle & (OF_A_TAKEOVER | OF_OTHER_WORK))
        assert not early, "`python -X importtime` says who imports it: do that in a block of `lazy.imports()`"
        assert len([name for name in idle if not name.startswith(OF_SOME_MACHINES)]) <= OWN_MAX

        engage = "INSERT INTO ha_members (node_id, token, longest_ms) VALUES (1, '', 1)"
        member.client.run("POST", "/internal/sql", {"database": "global", "query": engage})
        wait_for(lambda: own_modules(member) >= OF_A_TAKEOVER, "what a takeover needs")
    finally:
        member.kill()
