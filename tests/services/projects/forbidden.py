"""Every kind of value that a `restricted.*` key forbids, and what no key restricts; made of the product's own tables where it has them."""

from __future__ import annotations

from msgspec import Struct, field
from msgspec.structs import replace

from incus_actors.domain.instances import DEVICE_TYPES
from incus_actors.domain.networks.nics import NIC_TYPES
from incus_actors.model import config_keys
from incus_actors.model.config_values import TRUE_WORDS

VM = "virtual-machine"
KEYS = config_keys._tables()["instance"]
YES = [*sorted(TRUE_WORDS), "TRUE", "oN"]


class Case(Struct, frozen=True):
    """What `key` of a restricted project forbids an instance of the type `of`, when the `project` has these keys (without "restricted.")."""

    key: str
    config: dict[str, str] = field(default_factory=dict)
    device: dict[str, str] = field(default_factory=dict)
    project: dict[str, str] = field(default_factory=dict)
    of: str = "container"
    in_profiles: bool = True  #: False: a profile that nobody uses may have it, for the other type of instance

    @property
    def devices(self) -> dict[str, dict[str, str]]:
        return {"d": self.device} if self.device else {}

    @property
    def restrictions(self) -> dict[str, str]:
        return {"restricted": "true"} | {f"restricted.{key}": value for key, value in self.project.items()}


def _named(prefix: str, of: str) -> list[str]:
    return [key for key, spec in KEYS.exact.items() if key.startswith(prefix) and spec.only in ("", of)]


def _some(key: str) -> dict[str, str]:
    """Return a key with a value that it may have."""
    spec = KEYS.exact[key]
    other = {"bool": "true", "int": "70000"}.get(spec.type, "a=b")
    return {key: {"boot.host_shutdown_action": "stop", "limits.memory.swap": "true"}.get(key, other)}


def _low_level() -> list[Case]:
    calls = "security.syscalls.intercept."
    own = ["limits.memory.swap", "linux.kernel_modules", "security.guestapi.images", f"{calls}sched_setscheduler"]
    own += ["security.idmap.base", "security.idmap.size", *_named(f"{calls}mount.", "container")]
    found = []
    for of, key, other, keys in (
        ("container", "containers.lowlevel", "virtual-machines.lowlevel", own),
        (VM, "virtual-machines.lowlevel", "containers.lowlevel", ["limits.memory.hugepages"]),
    ):
        keys = [*keys, *_named("raw.", of), *_named("boot.host_shutdown_", of)]
        project = {"containers.interception": "full"}
        found += [Case(key, _some(one), project=project, of=of) for one in keys if one != "raw.idmap"]
        found.append(Case(key, _some("raw.apparmor"), project={other: "allow"}, of=of, in_profiles=False))
    for way in ("max", "read", "write"):
        slow = {"type": "disk", "source": "/tmp", "path": "/x", f"limits.{way}": "1MB"}
        found.append(Case("containers.lowlevel", device=slow, project={"devices.disk": "allow"}, in_profiles=False))
    limits = {"rtprio": "99", "nice": "40", "nofile": "10:unlimited", "memlock": "unlimited"}
    return found + [Case("containers.lowlevel", {f"limits.kernel.{name}": most}) for name, most in limits.items()]


def _privileges() -> list[Case]:
    calls = [key for key in _named("security.syscalls.intercept.", "container") if KEYS.exact[key].type == "bool"]
    isolated = {"containers.privilege": "isolated"}
    return [
        *(Case("containers.privilege", {"security.privileged": word}) for word in YES),
        Case("containers.privilege", {"security.privileged": "1", "security.idmap.isolated": "1"}, project=isolated),
        *(Case("containers.privilege", {"security.idmap.isolated": no}, project=isolated) for no in ("false", "OFF")),
        *(Case("containers.nesting", {"security.nesting": word}) for word in ("true", "Yes")),
        *(Case("containers.interception", {key: YES[at % len(YES)]}) for at, key in enumerate(calls)),
        Case(
            "containers.interception",
            {"security.syscalls.intercept.mount": "true"},
            project={"containers.interception": "allow"},
        ),
    ]


def _ids() -> list[Case]:
    own = {"idmap.uid": "1000-1009,1020", "idmap.gid": "2000"}
    uids = ("uid 0 0", "uid 999-1000 0-1", "uid 1009-1020 0-11", "uid 2000 0", "uid 1000 5\nuid 0 0", "both 2000 0")
    return [
        Case("idmap.uid", {"raw.idmap": "uid 1000 0"}, project={"containers.lowlevel": "allow"}),
        *(Case("idmap.uid", {"raw.idmap": text}, project=own) for text in uids),
        *(Case("idmap.gid", {"raw.idmap": text}, project=own) for text in ("gid 1000 0", "both 1000 0")),
    ]


def _disks() -> list[Case]:
    def disk(source: str, **more: str) -> dict[str, str]:
        return {"type": "disk", "source": source, "path": "/x", **more}

    paths = {"devices.disk": "allow", "devices.disk.paths": "/usr/lib,/usr/share/"}
    outside = ("/etc", "/", "/usr", "/usr/libexec", "/usr/lib/../../etc", "/usr/lib/..", "//etc")
    return [
        Case("devices.disk", device=disk("/tmp")),
        Case("devices.disk", device=disk("/missing", required="false", readonly="true")),
        Case("devices.disk", device={"type": "disk", "source": "/dev/null"}, of=VM),
        Case("devices.disk", device=disk("/tmp"), project={"devices.disk.paths": "/tmp"}),
        *(
            Case("devices.disk", device=disk(source, pool="local"), project={"devices.disk": "block"})
            for source in ("v", "v/below")
        ),
        *(Case("devices.disk.paths", device=disk(source), project=paths) for source in outside),
        *(Case("devices.disk.paths", device=disk("/usr/lib", shift=word), project=paths) for word in ("true", "ON")),
        Case("devices.disk.paths", device=disk("/usr/lib"), project=paths, of=VM, in_profiles=False),
    ]


def _nics() -> list[Case]:
    def nic(**options: str) -> dict[str, str]:
        return {"type": "nic", **options}

    def of_host(kind: str, **more: str) -> dict[str, str]:
        return nic(nictype=kind, **({} if kind == "p2p" else {"parent": "br0"}), **more)

    allow, own = {"devices.nic": "allow"}, {"networks.subnets": "br0:10.7.0.0/24,br0:fd07::/64,other:10.8.0.0/24"}
    routes = [("ipv4", text) for text in ("10.7.0.0/25,8.8.8.8/32", "10.7.0.0/23", "10.8.0.0/24", "0.0.0.0/0")]
    routed = {"ipv4.address": "8.8.8.8", "ipv6.address": "fd08::1", "ipv4.host_address": "8.8.8.8"}
    return [
        *(Case("devices.nic", device=of_host(kind)) for kind in NIC_TYPES),
        Case("devices.nic", device=of_host("macvlan"), of=VM),
        Case("devices.nic", device=nic(network="br0"), project={"devices.nic": "block"}),
        Case("devices.nic", device=nic(network="br0", host_name="veth1")),
        Case("networks.access", device=nic(network="br0"), project={"networks.access": "br,br00"}),
        *(
            Case("networks.access", device=of_host(kind), project=allow | {"networks.access": "mine"})
            for kind in ("bridged", "macvlan", "physical", "routed")
        ),
        *(
            Case("networks.subnets", device=nic(network="br0", **{f"{version}.routes": text}), project=own)
            for version, text in (*routes, ("ipv6", "fd07::/48"))
        ),
        Case("networks.subnets", device=of_host("p2p", **{"ipv4.routes": "10.7.0.0/25"}), project=allow | own),
        *(
            Case("networks.subnets", device=of_host("routed", **{option: address}), project=allow | own)
            for option, address in (routed | {"ipv6.host_address": "fd08::1"}).items()
        ),
    ]


def _devices() -> list[Case]:
    ends = {"listen": "tcp:127.0.0.1:80", "connect": "tcp:127.0.0.1:80"}
    options = {
        "infiniband": {"nictype": "physical", "parent": "ib0"},
        "pci": {"address": "0000:00:00.0"},
        "proxy": ends,
        "unix-block": {"path": "/dev/loop0", "major": "7", "minor": "0"},
        "unix-char": {"path": "/dev/null"},
        "unix-hotplug": {"vendorid": "1d6b"},
    }
    kinds = sorted(DEVICE_TYPES.keys() - {"disk", "nic", "none", "tpm"})  # the last two are nothing of the host
    others = {kind: {f"devices.{one}": "allow" for one in kinds if one != kind} for kind in kinds}
    found = {kind: Case(f"devices.{kind}", {}, {"type": kind, **options.get(kind, {})}, others[kind]) for kind in kinds}
    inside = {"type": "proxy", "bind": "instance", "listen": "unix:/a", "connect": "unix:/run/a"}
    return [*found.values(), replace(found["proxy"], device=inside)]


FORBIDDEN = [*_low_level(), *_privileges(), *_ids(), *_disks(), *_nics(), *_devices()]
#: Keys of instances that a tenant may set; a name that ends in a dot stands for all below it. Volatile ones are the daemon's.
HARMLESS = (
    *("agent.nic_config", "boot.autorestart", "boot.autostart", "boot.autostart.", "boot.stop.priority", "cloud-init."),
    *("cluster.evacuate", "environment.", "limits.cpu", "limits.cpu.", "limits.disk.priority", "limits.hugepages."),
    *("limits.memory", "limits.memory.enforce", "limits.memory.swap.priority", "limits.processes", "linux.sysctl."),
    *("migration.", "nvidia.", "security.agent.metrics", "security.csm", "security.guestapi", "security.iommu"),
    *("security.protection.", "security.secureboot", "security.sev", "security.sev.", "security.syscalls.allow"),
    *("security.syscalls.deny", "security.syscalls.deny_compat", "security.syscalls.deny_default", "smbios11."),
    *("snapshots.", "user.", "volatile."),
)
