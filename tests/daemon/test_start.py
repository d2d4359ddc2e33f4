"""What a daemon loads before it answers: only what it uses, and nothing that is slow to build."""

from __future__ import annotations

import json
import subprocess
import sys

#: Each is loaded by who needs it, when it is needed: most daemons never do.
LATER = {
    "incus_actors.client.cluster",
    "incus_actors.drivers.process.driver",
    "incus_actors.drivers.storage.lvm.driver",
    "incus_actors.drivers.storage.zfs.driver",
    "IPython",
    "libvirt",
    "lxc",
    "prometheus_client",
    "pyroute2",
    "rich",
    "sqlite_utils",
    "starlark",
    "statistics",
    "tarfile",
    "textual",
    "xml",
    "yaml",
    "zeroconf",
}
LOADED = """
import json, sys
import incus_actors.cli.daemon, incus_actors.daemon.member
from incus_actors.rest.app import collect_routes
collect_routes()
slow = [
    f"{name}.{each.__name__}"
    for name, module in sys.modules.items() if name.startswith("incus_actors.")
    for each in vars(module).values()
    if isinstance(each, type) and "__dataclass_fields__" in vars(each) and each.__module__ == name
]
json.dump([sorted(sys.modules), slow], sys.stdout)
"""


def test_a_daemon_loads_what_it_uses() -> None:
    run = subprocess.run([sys.executable, "-c", LOADED], check=True, capture_output=True, timeout=60)
    loaded, slow = json.loads(run.stdout)
    assert not LATER & set(loaded)
    assert not slow, "records are msgspec.Structs: a dataclass takes 45 times as long to build"
