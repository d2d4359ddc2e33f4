"""Real containers with what they are configured as: limits, ids, disks, nics, templates, raw lines."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from actor_kit import until
from drivers_kit import Machine, groups_naming, processes_naming
from msgspec.structs import replace

from incus_actors.drivers import cgroups, processes
from incus_actors.drivers.base import (
    DriverError,
    ExecError,
    ExecRequest,
    IdMapEntry,
    InstanceBusyError,
    InstanceSpec,
    RunStatus,
)
from incus_actors.drivers.lxc import project_groups
from incus_actors.errors import BadRequestError

pytestmark = pytest.mark.real


async def test_it_is_unprivileged(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-unpriv")
    state = await lxc_machine.driver.start(spec)
    uid = processes.status_field(state.init_pid, "Uid").split()[0]
    assert int(uid) >= 65536
    assert processes.status_field(state.init_pid, "Seccomp") == "2"
    code, output, _ = await lxc_machine.run(
        spec, "sh", "-c", "cat /proc/self/uid_map; stat -c %u /etc/passwd; mknod /tmp/d b 8 0"
    )
    assert code == 1  # no device nodes
    first, owner = output.split(b"\n")[:2]
    assert first.split()[:2] == [b"0", uid.encode()]
    assert owner == b"0"
    assert (spec.volume_dir.stat().st_mode & 0o777, spec.volume_dir.stat().st_uid) == (0o700, 0)


async def test_privileged_when_asked(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-priv", security_privileged="true")
    state = await lxc_machine.driver.start(spec)
    assert processes.status_field(state.init_pid, "Uid").split()[0] == "0"
    _, output, _ = await lxc_machine.run(spec, "sh", "-c", "cat /proc/self/uid_map")
    assert output.split()[:2] == [b"0", b"0"]
    code, _, _ = await lxc_machine.run(spec, "sh", "-c", "mknod /tmp/d b 8 0 && cat /tmp/d")
    assert code != 0  # the device control group keeps disks out


async def test_limits_are_in_the_control_groups(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-limits", limits_memory="64MiB", limits_processes="77", limits_cpu="1")
    spec = replace(spec, config={**spec.config, "limits.kernel.nofile": "70:90"})
    state = await driver.start(spec)
    assert state.memory_total_bytes == 64 << 20
    layout = cgroups.detect()
    group = f"{driver._host.parent}/c-g1-limits"  # type: ignore[attr-defined]

    def value(controller: str, v1: str, v2: str) -> str:
        directory = layout.directory(controller, group)
        assert directory is not None
        return (directory / (v1 if controller in layout.v1 else v2)).read_text().strip()

    assert value("memory", "memory.limit_in_bytes", "memory.max") == str(64 << 20)
    assert value("memory", "memory.kmem.tcp.limit_in_bytes", "memory.max") == str(64 << 20)
    assert value("pids", "pids.max", "pids.max") == "77"
    assert value("cpuset", "cpuset.cpus", "cpuset.cpus").isdigit()
    for_commands = await lxc_machine.run(spec, "sh", "-c", "ulimit -Sn; ulimit -Hn")
    assert for_commands[1].split() == [b"70", b"90"], "they have the limits of init"
    changed = replace(spec, config={"limits.memory": "128MiB", "limits.processes": "99"})
    await driver.apply_limits(changed)
    assert value("memory", "memory.limit_in_bytes", "memory.max") == str(128 << 20)
    assert value("pids", "pids.max", "pids.max") == "99"
    too_many = {"limits.memory": "96MiB", "limits.processes": "5000000"}  # for the kernel
    with pytest.raises(DriverError, match="setting cgroup item"):
        await driver.apply_limits(replace(changed, config=too_many))
    assert value("memory", "memory.limit_in_bytes", "memory.max") == str(128 << 20)
    await driver.apply_limits(replace(changed, config={"limits.processes": "99"}))
    assert value("memory", "memory.limit_in_bytes", "memory.max") != str(128 << 20)
    assert (await driver.state(spec)).memory_total_bytes > 128 << 20
    code, _, _ = await lxc_machine.run(spec, "sh", "-c", "for i in $(seq 200); do sleep 60 & done; wait")
    assert code != 0  # fork fails


async def test_a_missing_bridge_is_named(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-nobridge")
    nic = {"eth0": {"type": "nic", "nictype": "bridged", "parent": "g1nobr0"}}
    with pytest.raises(DriverError, match=r'^Failed to start device "eth0": Parent device "g1nobr0" doesn\'t exist$'):
        await lxc_machine.driver.start(replace(spec, devices=nic))


async def test_a_nic_on_a_bridge(lxc_machine: Machine) -> None:
    def ip(*words: str) -> None:
        subprocess.run(["ip", *words], check=True)

    spec = await lxc_machine.create("g1-nic")
    ip("link", "add", "g1testbr0", "type", "bridge")
    try:
        ip("link", "set", "g1testbr0", "up")
        device = {"type": "nic", "nictype": "bridged", "parent": "g1testbr0", "hwaddr": "10:66:6a:00:11:22"}
        spec = replace(spec, devices={"eth0": device, "root": {"type": "disk", "path": "/", "pool": "local"}})
        await lxc_machine.driver.start(spec)
        await lxc_machine.run(spec, "ip", "addr", "add", "10.99.98.2/24", "dev", "eth0")
        state = await lxc_machine.driver.state(spec)
        assert state.network is not None
        eth0 = state.network["eth0"]
        assert (eth0.hwaddr, eth0.state, eth0.type, eth0.mtu) == ("10:66:6a:00:11:22", "up", "broadcast", 1500)
        assert ("inet", "10.99.98.2", "24", "global") in [
            (a.family, a.address, a.netmask, a.scope) for a in eth0.addresses
        ]
        assert Path("/sys/class/net", eth0.host_name, "brport").exists()
        await lxc_machine.driver.stop(spec, force=True)
        assert not Path("/sys/class/net", eth0.host_name).exists()
    finally:
        ip("link", "del", "g1testbr0")


async def test_a_host_directory_as_disk(lxc_machine: Machine, request: pytest.FixtureRequest) -> None:
    top = Path(tempfile.mkdtemp(prefix="g1-disk-", dir="/tmp"))  # root of the instance must be able to pass
    request.addfinalizer(lambda: shutil.rmtree(top))
    top.chmod(0o755)
    shared = top / "shared dir"
    shared.mkdir(mode=0o755)
    (shared / "hello").write_text("from the host\n")
    spec = await lxc_machine.create("g1-disk")
    disk = {"type": "disk", "source": str(shared), "path": "/mnt/my data", "readonly": "true"}
    await lxc_machine.driver.start(replace(spec, devices={"data": disk}))
    code, output, _ = await lxc_machine.run(spec, "sh", "-c", "cat '/mnt/my data/hello'; touch '/mnt/my data/x'")
    assert (code, output) == (1, b"from the host\n")


async def test_templates_are_rendered_once(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    spec = await lxc_machine.create("g1-templates")
    await driver.start(spec)
    assert (spec.rootfs / "etc/hostname").read_text() == "g1-templates\n"
    assert "127.0.1.1 g1-templates" in (spec.rootfs / "etc/hosts").read_text()
    await driver.stop(spec, force=True)
    (spec.rootfs / "etc/hostname").write_text("mine\n")
    await driver.start(spec)
    assert (spec.rootfs / "etc/hostname").read_text() == "mine\n"


async def test_its_own_log_names_templates_that_are_left_out(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-left-out")
    missing = "".join(f'  "/\\e{number}": {{when: [start], template: none}}\n' for number in range(25))
    (spec.volume_dir / "metadata.yaml").write_text(f"templates:\n{missing}")
    await lxc_machine.driver.start(spec)
    told = spec.log_file.read_text().splitlines()
    assert told[0].startswith(r"template of /\x1b0 left out: ")
    assert str(spec.volume_dir) not in told[0]
    assert told[20] == "5 more templates left out"


async def test_bad_config_is_refused_before_anything_happens(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-raw", raw_lxc="lxc.log.file = /x")
    with pytest.raises(BadRequestError, match=r"Setting lxc\.logfile is not allowed"):
        await lxc_machine.driver.start(spec)
    assert not (spec.instance_dir / "seccomp").exists()
    unknown = replace(spec, config={"raw.lxc": "lxc.cap.drop =\nlxc.foo = 1"})
    with pytest.raises(BadRequestError, match=r"liblxc refuses the raw\.lxc line: lxc\.foo = 1"):
        await lxc_machine.driver.check(unknown)
    await lxc_machine.driver.check(replace(spec, config={"raw.lxc": "lxc.cap.drop ="}))


async def test_raw_lines_and_system_calls_count(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-calls")
    config = {"raw.lxc": "lxc.environment = RAW=1", "security.syscalls.deny": "mkdir errno 95\nmkdirat errno 95"}
    spec = replace(spec, config=config)
    await lxc_machine.driver.start(spec)
    code, _, error = await lxc_machine.run(spec, "mkdir", "/tmp/d")
    assert (code, b"not supported" in error) == (1, True)
    assert b"RAW=1" in (await lxc_machine.run(spec, "cat", "/proc/1/environ"))[1]


async def test_harmless_devices_are_made_for_it(lxc_machine: Machine) -> None:
    keys = ("security.syscalls.intercept.mknod", "security.syscalls.intercept.setxattr")
    spec = replace(await lxc_machine.create("g1-mknod"), config=dict.fromkeys(keys, "true"))
    await lxc_machine.driver.start(spec)
    make = "mkdir d && chown 1000:1000 d && cd d && umask 027 && mknod null c 1 3 && echo x >null && stat -c '%t:%T %a %u' null"
    assert await lxc_machine.run(spec, "sh", "-c", make, cwd="/root") == (0, b"1:3 640 0\n", b"")
    for refused in ("kmsg c 1 11", "disk b 8 0", "/nowhere/null c 1 3"):
        code, _, error = await lxc_machine.run(spec, "mknod", *refused.split())
        assert (code, bool(error)) == (1, True), refused
    assert processes_naming("helpers/seccomp_helper")
    await lxc_machine.driver.stop(spec, force=True)
    await until(lambda: not processes_naming("helpers/seccomp_helper"))


async def test_ids_of_its_own(lxc_machine: Machine) -> None:
    entries = (IdMapEntry("uid", 0, 2_000_000, 1000), IdMapEntry("uid", 1000, 5_000_000, 1))
    entries += tuple(replace(entry, kind="gid") for entry in entries)
    spec = replace(await lxc_machine.create("g1-ids"), idmap=entries)
    foreign = replace(spec, idmap=(IdMapEntry("both", 0, 500, 1000),))
    with pytest.raises(DriverError, match="doesn't give root the uid 500"):
        await lxc_machine.driver.start(foreign)
    await lxc_machine.driver.start(spec)
    assert (await lxc_machine.run(spec, "cat", "/proc/self/uid_map"))[
        1
    ].split() == b"0 2000000 1000 1000 5000000 1".split()


async def test_disks_are_as_slow_as_they_shall_be(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-slow")
    root = {"type": "disk", "path": "/", "pool": "local"}
    slow = replace(spec, devices={"root": {**root, "limits.read": "10MiB", "limits.write": "100iops"}})
    try:
        await lxc_machine.driver.start(slow)
    except DriverError as error:
        pytest.skip(str(error))  # no block device below the tests' directory
    assert limits_of(spec) == [" 10485760", " 100"]
    await lxc_machine.driver.apply_limits(replace(spec, devices={"root": {**root, "limits.read": "20MiB"}}))
    assert limits_of(spec) == [" 20971520"]


def limits_of(spec: InstanceSpec) -> list[str]:
    """What the kernel holds a container's disks to, without the numbers of the devices."""
    found = []
    for group in groups_naming(f"c-{spec.name}"):
        for file in sorted(group.glob("blkio.throttle.*_device")):
            found += [line[line.index(" ") :] for line in file.read_text().splitlines()]
    return found


async def test_memory_that_outlives_its_container_counts_for_the_project(lxc_machine: Machine) -> None:
    driver = lxc_machine.driver
    leases = driver.leases  # type: ignore[attr-defined]
    earlier = await lxc_machine.create("g1-earlier")
    await driver.start(earlier)
    spec = replace(await lxc_machine.create("g1-giver", limits_memory="48MiB"), project_memory_bytes=56 << 20)
    fill = ("sh", "-c", "mount -t tmpfs none /mnt && dd if=/dev/zero of=/mnt/gift bs=1M count=32")
    state = await driver.start(spec)
    assert (await lxc_machine.run(spec, *fill))[0] == 0
    with Path(f"/proc/{state.init_pid}/root/mnt/gift").open("rb"):
        await driver.stop(spec, force=True)
        await driver.delete(spec)
        await driver.start(spec)
        assert (await lxc_machine.run(spec, *fill))[0] != 0
        with contextlib.suppress(InstanceBusyError):  # the kernel may have chosen its init
            await driver.stop(spec, force=True)
        spec = replace(spec, project_memory_bytes=96 << 20)
        await driver.start(spec)
        assert (await lxc_machine.run(spec, *fill))[0] == 0, "the limit follows the project's"
    for tcp in Path("/sys/fs/cgroup/memory", driver._host.parent).glob("p-default/*.tcp.limit_in_bytes"):  # type: ignore[attr-defined]
        assert int(tcp.read_text()) == (48 << 20) + project_groups.BESIDE_BYTES
    await driver.close()
    assert await driver.recover([earlier, spec]) == [earlier, spec]
    await driver.stop(spec, force=True)
    leases.make(spec)
    assert leases.there() == ["g1-giver"]
    assert leases.file("g1-giver").parts[-3:-1] == ("p-default", "g-g1-giver")
    await leases.remove("g1-giver")
    await driver.stop(earlier, force=True)
    await driver.delete(earlier)
    assert groups_naming(driver._host.parent) == []  # type: ignore[attr-defined]


@pytest.mark.parametrize("is_kept", [False, True])
async def test_a_project_has_the_memory_of_its_running_containers(
    lxc_machine: Machine, monkeypatch: pytest.MonkeyPatch, is_kept: bool
) -> None:
    """With the project's whole limit on each member, a tenant had 4,800 MiB of 2 GiB."""
    monkeypatch.setattr(project_groups, "SHRINK_AFTER_S", 0.3)
    driver, layout = lxc_machine.driver, cgroups.detect()
    giver, holder = [
        replace(await lxc_machine.create(name, limits_memory="16MiB"), project_memory_bytes=1 << 30)
        for name in ("g1-giver", "g1-holder")
    ]

    def limit_mib() -> int:
        return (cgroups.memory_limit(layout, f"{driver._host.parent}/p-default") - project_groups.BESIDE_BYTES) >> 20  # type: ignore[attr-defined]

    state = await driver.start(giver)
    await driver.start(holder)
    assert limit_mib() == 32
    await driver.apply_limits(replace(giver, config={**giver.config, "limits.memory": "128MiB"}))
    fill = "mount -t tmpfs none /mnt && dd if=/dev/zero of=/mnt/gift bs=1M count=100"
    assert (await lxc_machine.run(giver, "sh", "-c", fill))[0] == 0
    with Path(f"/proc/{state.init_pid}/root/mnt/gift").open("rb") if is_kept else contextlib.nullcontext():
        await driver.freeze(holder)
        await driver.stop(giver, force=True)
        await until(lambda: driver.status(holder) is RunStatus.STOPPED if is_kept else limit_mib() == 16)
    assert (driver.status(holder) is RunStatus.STOPPED) == is_kept
    await until(lambda: (project_groups.KILLED in holder.log_file.read_text()) == is_kept)


@pytest.mark.parametrize("nesting", ["false", "true"])
async def test_a_tenant_makes_no_limits_of_its_own(lxc_machine: Machine, nesting: str) -> None:
    """A write that he slows down holds up every sync of the pool, and so everybody's copies. And nothing bounds the number of groups of version 1."""
    spec = replace(await lxc_machine.create("g1-close", security_nesting=nesting), restricted=True)
    await lxc_machine.driver.start(spec)
    tries = """cd /sys/fs/cgroup
        for one in blkio memory freezer systemd; do mkdir $one/x && echo $one; done
        for one in . unified; do [ -f $one/cgroup.procs ] && (: >>$one/cgroup.subtree_control) && echo v2; done"""
    made = set((await lxc_machine.run(spec, "sh", "-c", tries))[1].decode().split())
    layout = cgroups.detect()
    wanted = {"systemd", "blkio", "memory", "freezer"} if nesting == "true" else set() if layout.v2 else {"systemd"}
    assert made == wanted & set(layout.v1) | ({"v2"} if layout.v2 and nesting == "true" else set())


async def test_a_tenant_goes_before_the_daemon_when_the_host_has_no_memory(lxc_machine: Machine) -> None:
    spec = replace(await lxc_machine.create("g1-oom"), restricted=True)
    await lxc_machine.driver.start(spec)
    assert (await lxc_machine.run(spec, "cat", "/proc/1/oom_score_adj", "/proc/self/oom_score_adj"))[1] == b"100\n100\n"


async def test_a_tenant_pays_for_the_input_that_a_command_keeps(lxc_machine: Machine) -> None:
    spec = replace(await lxc_machine.create("g1-input", limits_memory="64MiB"), restricted=True)
    await lxc_machine.driver.start(spec)
    assert await lxc_machine.run(spec, "wc", "-c", stdin=bytes(60_000)) == (0, b"60000\n", b"")
    session = await lxc_machine.driver.exec(spec, ExecRequest(("/bin/sleep", "60")))
    writers = cgroups.detect().directory("memory", f"{lxc_machine.driver._host.parent}/f-g1-input")  # type: ignore[attr-defined]
    assert writers is not None
    (writer,) = (writers / "cgroup.procs").read_text().split()
    pipes = {link.readlink() for link in Path(f"/proc/{writer}/fd").iterdir()}
    assert Path(f"/proc/{session.pid}/fd/0").readlink() in pipes  # type: ignore[attr-defined]
    await session.close()


async def test_a_command_of_a_user_that_cannot_exist_is_refused(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-nobody")
    await lxc_machine.driver.start(spec)
    for request in (ExecRequest(["true"], uid=4_000_000_000), ExecRequest(["true"], gid=4_000_000_000)):
        with pytest.raises(BadRequestError, match="id 4000000000 in the id map"):
            await lxc_machine.driver.exec(spec, request)


#: Without an argument: keep a key, and print its ring. With one: take that ring, and print the key.
KEYS = r"""
#include <linux/keyctl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int main(int count, char **words) {
    char found[16] = "";
    if (count == 1) {
        long key = syscall(SYS_add_key, "user", "password", "secret", 6, KEY_SPEC_USER_KEYRING);
        printf("%ld", syscall(SYS_keyctl, KEYCTL_GET_KEYRING_ID, KEY_SPEC_USER_KEYRING, 0));
        return key < 0;
    }
    syscall(SYS_keyctl, KEYCTL_LINK, atol(words[1]), KEY_SPEC_SESSION_KEYRING);
    long key = syscall(SYS_keyctl, KEYCTL_SEARCH, KEY_SPEC_SESSION_KEYRING, "user", "password", 0);
    syscall(SYS_keyctl, KEYCTL_READ, key, found, 15);
    printf("%s", found);
}
"""


async def test_a_tenant_reads_no_keys_of_a_neighbour(lxc_machine: Machine, tmp_path: Path) -> None:
    """The kernel's keys belong to a user of the host, and containers have the same ones."""
    subprocess.run(["gcc", "-static", "-xc", "-o", tmp_path / "keys", "-"], input=KEYS, text=True, check=True)
    owner, other, tenant = [await lxc_machine.create(f"g1-{name}") for name in ("owner", "other", "tenant")]
    tenant = replace(tenant, restricted=True)
    for spec in (owner, other, tenant):
        shutil.copy(tmp_path / "keys", spec.rootfs / "bin")
        await lxc_machine.driver.start(spec)
    ring = (await lxc_machine.run(owner, "keys"))[1].decode()
    assert (await lxc_machine.run(other, "keys", ring))[1] == b"secret"
    assert (await lxc_machine.run(tenant, "keys", ring))[:2] == (0, b"")
    assert (await lxc_machine.run(tenant, "keys"))[0] == 1, "nor does he use up their quota"


async def test_no_command_is_a_program_of_the_host(lxc_machine: Machine) -> None:
    spec = await lxc_machine.create("g1-exe")
    (spec.rootfs / "script").write_text("#!/proc/self/exe")
    (spec.rootfs / "script").chmod(0o755)
    await lxc_machine.driver.start(spec)
    for command in ("/proc/self/exe", "/script"):
        with pytest.raises(ExecError, match="not executable"):
            await lxc_machine.run(spec, command)


async def test_a_helper_that_fails_inside_reads_no_source_there(lxc_machine: Machine) -> None:
    """That would be the instance's, and so would the codec that it names."""
    spec = await lxc_machine.create("g1-failing", security_syscalls_deny="close errno 1")
    await lxc_machine.driver.start(spec)
    assert (await lxc_machine.run(spec, "true"))[2] == b"PermissionError: [Errno 1] Operation not permitted\n"


#: Prints for each way to a ring of a packet socket whether it is open, then whether another option can be set.
RINGS = r"""
#include <stdio.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
unsigned ring[] = {4096, 1, 4096, 1}, given[] = {0, 263, 5, 0, 16}, none[30];
int packets() { return socket(AF_PACKET, SOCK_RAW, 0); }
int set(long level, long name) { return !syscall(SYS_setsockopt, packets(), level, name, ring, 16); }
int old(int call, long first, long second) {
    asm volatile("int $0x80" : "+a"(call) : "b"(first), "c"(second), "d"(5), "S"(ring), "D"(16) : "memory");
    return !call;
}
int main() {
    given[0] = packets(), given[3] = (long)ring;
    printf("%d%d%d", set(263, 5), set(263, 13), set(263 | 1L << 32, 5 | 1L << 32));
    printf("%d%d", old(102, 14, (long)given), old(366, packets(), 263));
    printf("%d %d", syscall(SYS_io_uring_setup, 1, none) >= 0, set(263, 8));
}
"""


async def test_a_tenant_has_no_rings_that_are_charged_to_nobody(lxc_machine: Machine, tmp_path: Path) -> None:
    """He had 2,560 MiB in a container of 256."""
    subprocess.run(["gcc", "-static", "-xc", "-o", tmp_path / "rings", "-"], input=RINGS, text=True, check=True)
    for limit, ways in ((0, b"111111 1"), (1 << 30, b"000000 1")):
        spec = await lxc_machine.create(f"g1-rings{limit}", limits_memory="64MiB")
        spec = replace(spec, restricted=True, project_memory_bytes=limit)
        shutil.copy(tmp_path / "rings", spec.rootfs / "bin")
        (spec.rootfs / "etc/inittab").write_text(
            "::sysinit:/bin/sh -c 'rings >/new; mv /new /of-init'\n::respawn:/bin/sleep 999\n"
        )
        await lxc_machine.driver.start(spec)
        assert (await lxc_machine.run(spec, "rings"))[1] == ways
        await until((spec.rootfs / "of-init").exists)
        assert (spec.rootfs / "of-init").read_bytes() == ways


async def test_a_start_that_hangs_leaves_nothing(lxc_machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its monitor stayed, and no later start could remove its groups."""
    driver, spec = lxc_machine.driver, await lxc_machine.create("g1-hangs")
    with pytest.raises(BadRequestError, match='without "sendmsg"'):
        await driver.start(replace(spec, config={"security.syscalls.deny": "sendmsg"}))
    with monkeypatch.context() as patch:
        patch.setattr("incus_actors.drivers.lxc.start.START_S", 3.0)
        with pytest.raises(DriverError, match="has not begun after 3 s"):
            await driver.start(replace(spec, config={"raw.seccomp": "2\ndenylist\n[all]\nsendmsg"}))
    assert (await driver.start(spec)).status is RunStatus.RUNNING
