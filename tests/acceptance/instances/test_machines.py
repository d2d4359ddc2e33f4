"""Virtual machines with the stock client, from any member: one tiny machine, emulated, for everything that is shown here."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pexpect
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding
from cryptography.hazmat.primitives.serialization import load_der_public_key

from incus_actors.drivers.qemu.agent import MISSING
from incus_actors.drivers.qemu.hypervisor import run_directory
from incus_actors.testing.images.tiny_machine import TinyMachine, tiny_machine
from incus_actors.testing.lab.cluster import wait_for
from incus_actors.testing.lab.machines import has_kvm, said

pytestmark = [
    pytest.mark.timeout(600),
]
BOOT_S = 200  # emulated, beside whatever else runs


@pytest.fixture(scope="module")
def machine() -> TinyMachine:
    return tiny_machine()


@pytest.fixture
def incus(cluster, incus_on, machine) -> Iterator:
    """The stock client at the second member; only the first one may run machines."""
    client, first = incus_on(cluster.members[1]), incus_on(cluster.members[0])
    if not has_kvm():
        refused = client.fails("init", "v0", "--empty", "--vm")
        assert 'Error: Instance type "virtual-machine" is not supported by any cluster member (on this one: ' in refused
        assert "KVM" in first.fails("init", "v0", "--empty", "--vm", "--target", "m1")
    first("config", "set", "virtual-machines.emulation=true")
    client("image", "import", str(machine.metadata), str(machine.disk), "--alias", "vm")
    first("network", "create", "vmbr", "ipv4.address=10.99.7.1/24", "ipv6.address=none")
    yield client
    for name in client("list", "-f", "csv", "-c", "n", "type=virtual-machine").split():
        client("delete", "-f", name)
    client("image", "delete", "vm")
    first("network", "delete", "vmbr")
    first("config", "unset", "virtual-machines.emulation")


def ready(incus, name: str) -> None:
    """Return once commands can be run. It is asked seldom: each question costs the processor that it needs."""
    done = lambda: incus.run("exec", name, "--", "true", timeout=BOOT_S).returncode == 0  # noqa: E731
    wait_for(done, name, timeout_s=BOOT_S, every_s=1)


def pid_of(cluster, name: str) -> int:
    return int((run_directory(cluster.members[0].directory) / name).read_text())


def gone(pid: int) -> bool:
    return not Path(f"/proc/{pid}").exists()


def first_of_spice(address: str) -> int:
    """Begin the main channel as a viewer does; return the kind of the first message that comes."""
    with socket.socket(socket.AF_UNIX) as link, link.makefile("rwb") as viewer:
        link.settimeout(BOOT_S)
        link.connect(address)
        link.sendall(b"REDQ" + struct.pack("<IIIIBBIII", 2, 2, 18, 0, 1, 0, 0, 0, 18))
        answer = viewer.read(struct.unpack("<4sIII", viewer.read(16))[3])
        oaep = padding.OAEP(padding.MGF1(hashes.SHA1()), hashes.SHA1(), None)
        link.sendall(load_der_public_key(answer[4:166]).encrypt(b"\0", oaep))  # no password
        assert viewer.read(4) == bytes(4)
        return struct.unpack("<QH", viewer.read(10))[1]


def check_what_it_shows(incus, member) -> None:
    """Its serial console, its screen, its metrics, its state."""
    console = pexpect.spawn("incus console v1", env=incus.environment, timeout=BOOT_S, encoding="utf-8")
    with console:
        console.expect("To detach")
        while console.sendline("echo $((6*7))th") and console.expect(["42th", pexpect.TIMEOUT], timeout=2):
            assert console.isalive()  # the first line only wakes its shell
    assert "42th" in incus("console", "v1", "--show-log")
    without_viewers = {**incus.environment, "PATH": "/nonexistent"}
    with pexpect.spawn(
        shutil.which("incus"), ["console", "v1", "--type=vga"], env=without_viewers, timeout=BOOT_S
    ) as vga:
        vga.expect(r"spice\+unix://(\S+)\s")
        assert first_of_spice(vga.match[1].decode()) == 103  # SPICE_MSG_MAIN_INIT
    assert raw(incus.member, "/1.0/instances/v1/console?type=vga").startswith(b"\x89PNG")
    labels = 'name="v1",project="default",type="virtual-machine"'
    of_its_agent = f'incus_filesystem_size_bytes{{device="/dev/sda",fstype="ext4",mountpoint="/",{labels}}} 3'
    wait_for(lambda: of_its_agent.encode() in raw(member, "/1.0/metrics"), "its metrics", timeout_s=BOOT_S)
    info = wait_for(
        lambda: "Hostname: v1" in (text := incus("info", "v1", "--show-log")) and text, "its system", timeout_s=BOOT_S
    )
    assert "Disk usage:\n    root: " in info


def check_commands(incus) -> None:
    """With a terminal, as somebody else, ended by a signal, and with the output kept."""
    shell = "incus exec v1 --user 7 --cwd /tmp --env A=b -- sh"
    with pexpect.spawn(shell, env=incus.environment, timeout=BOOT_S, dimensions=(30, 90)) as terminal:
        terminal.sendline("echo $(id -u) $PWD $A $(stty size)")
        terminal.expect("7 /tmp b 30 90")
        terminal.setwinsize(31, 91)
        terminal.sendline("""until [ "$(stty size)" = "31 91" ]; do :; done; exit 5""")
        terminal.expect(pexpect.EOF)
    assert terminal.exitstatus == 5
    waits = ["incus", "exec", "v1", "--", "sh", "-c", "trap 'exit 9' TERM; echo; while :; do usleep 100000; done"]
    with subprocess.Popen(waits, env=incus.environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as client:
        client.stdout.readline()
        client.terminate()
        assert client.wait(BOOT_S) == 9
    kept = json.dumps({"command": ["echo", "kept"], "record-output": True})
    ended = json.loads(incus("query", "--wait", "-XPOST", f"-d{kept}", "/1.0/instances/v1/exec"))
    assert raw(incus.member, ended["metadata"]["output"]["1"]) == b"kept\n"


def check_its_nic(incus) -> None:
    """It has begun with filters and a limit; they go, and others come, while it runs."""

    def answers(*pings: str, first: str = ":") -> int:
        """Return how many of these pings its host answers."""
        script = "; ".join([first, *(f"ping -c1 {options} 10.99.7.1" for options in pings)])
        return said(incus.run, "v1", f"{script}; true").count("1 packets received")

    def change(option: str) -> None:
        incus("config", "device", "set", "v1", "eth0", option)

    large = "-s60000"  # a limit lets one through at most; at 8 kbit the next takes a minute
    assert answers(f"{large} -W1", f"{large} -W1") <= 1
    change("limits.ingress=")
    assert answers(f"{large} -W60", f"{large} -W60") == 2
    change("limits.egress=8kbit")
    assert answers(f"{large} -W1", f"{large} -W1") <= 1
    change("limits.egress=")
    assert answers("-W1 -I 10.99.7.8", first="ip addr add 10.99.7.8/24 dev eth0") == 0
    change("security.ipv4_filtering=false")
    assert answers("-W60 -I 10.99.7.8") == 1
    assert answers("-W1", first="ip link set eth0 address 02:00:00:00:00:08") == 0
    change("security.mac_filtering=false")
    assert answers("-W60", first="ip neigh flush dev eth0") == 1


def raw(member, path: str) -> bytes:
    """Return the body of an answer that is no JSON."""
    with socket.socket(socket.AF_UNIX) as link, link.makefile("rb") as answer:
        link.connect(str(member.client.path))
        link.sendall(f"GET {path} HTTP/1.0\r\nHost: incus\r\n\r\n".encode())
        return answer.read().partition(b"\r\n\r\n")[2]


def check_refusals(incus, container_image: str) -> None:
    """What can't be a machine, or makes no sense for one; docs/virtual-machines.md says how a real Incus was asked."""
    for command, text in (
        (f"init {container_image} v0 --vm", "Asked for a VM but image is of type container"),
        ("init vm v0 --vm -d root,size=8MiB", "Source image size (41943040) exceeds specified volume size (8388608)"),
        ("config device add empty d unix-char path=/dev/null", "Unsupported device type"),
        ("config device add empty d nic nictype=ipvlan parent=eth0", "Unsupported device type"),
        ("config set empty limits.kernel.nofile=5", "Invalid config: limits.kernel.nofile isn't supported for VMs"),
        ("query -X DELETE /1.0/instances/empty/console", "Instance is not container type"),
        ("file pull empty/etc/x -", "Failed getting instance SFTP connection: Instance is not running"),
        ("snapshot create empty --stateful", "Stateful snapshot requires migration.stateful to be set to true"),
        ("config set empty security.privileged=true", "Unknown configuration key: security.privileged"),
        ("console empty --type=vga", "Instance is not running"),
    ):
        assert incus.fails(*command.split()).endswith(text)


def check_imports(incus, file: Path) -> None:
    """The member that is asked can't run it, and passes it on: whether it has read all of the archive to find that out, or a part."""
    for compression in ("gzip", "none"):
        incus("export", "empty", str(file), f"--compression={compression}")
        incus("import", str(file), "back")
        assert incus("list", "-f", "csv", "-c", "tL", "back") == "VIRTUAL-MACHINE,m1\n"
        incus("delete", "back")


def test_a_machine_lives_like_a_container(incus, cluster, machine, image, tmp_path) -> None:
    here = ["--target=m1"] if has_kvm() else []  # else placement must find the only member that can
    empty = ("init", "empty", "--empty", "--vm", "-d", "root,size=4MiB", *here)
    wait_for(lambda: incus.run(*empty).returncode == 0, "m1 says what it can")
    check_refusals(incus, image)
    if not here:
        check_imports(incus, tmp_path / "backup")
    keys = [word for item in machine.config().items() for word in ("-c", "=".join(item))]
    incus("init", "vm", "v1", "--vm", *here, "-d", "root,size=64MiB", *keys, timeout=BOOT_S)
    web = f"{cluster.members[0].address}:8080"
    filters = ("security.mac_filtering=true", "security.ipv4_filtering=true", "limits.ingress=8kbit")
    incus("config", "device", "add", "v1", "eth0", "nic", "network=vmbr", "ipv4.address=10.99.7.7", *filters)
    leads = (f"listen=tcp:{web}", "connect=tcp:0.0.0.0:80", "nat=true")
    incus("config", "device", "add", "v1", "web", "proxy", *leads)
    (tmp_path / "of the host").write_text("seen\n")
    incus("config", "device", "add", "v1", "shared", "disk", f"source={tmp_path}", "path=/shared", "io.bus=virtiofs")
    incus("config", "device", "add", "v1", "fixed", "disk", f"source={tmp_path}", "path=/fixed", "readonly=true")
    incus("config", "device", "add", "v1", "tpm", "tpm")
    incus("start", "v1", timeout=BOOT_S)
    ready(incus, "v1")

    # inside: output and errors apart, the exit code, a name from its template, an address, files
    done = incus.run("exec", "v1", "--", "sh", "-c", "cat; hostname >&2; exit 7", input="hello\n", timeout=BOOT_S)
    assert (done.returncode, done.stdout, done.stderr) == (7, "hello\n", "v1\n")
    incus("file", "push", "-q", "-", "v1/root/x", "--mode", "0600", input="in and out\n")
    assert incus("file", "pull", "-q", "v1/root/x", "-") == "in and out\n"
    incus("file", "create", "v1/root/y")
    incus("file", "delete", "v1/root/y")
    assert incus.run("file", "pull", "v1/root/y", "-").returncode
    inside = "cat '/shared/of the host'; echo back >/shared/new; echo no >/fixed/new; ls /dev/tpm0"
    done = incus.run("exec", "v1", "--", "sh", "-c", inside, timeout=BOOT_S)
    assert (done.stdout, (tmp_path / "new").read_text()) == ("seen\n/dev/tpm0\n", "back\n"), done.stderr
    assert "Read-only file system" in done.stderr
    wait_for(lambda: "10.99.7.7" in incus("list", "-f", "csv", "-c", "4", "v1"), "its address", timeout_s=BOOT_S)
    incus("exec", "v1", "--", "httpd", "-p", "80", "-h", "/shared", timeout=BOOT_S)
    fetch = ("python3", "-c", f"import urllib.request as u; print(u.urlopen('http://{web}/new', timeout=60).read())")
    other = subprocess.run([*cluster.members[1].enter, *fetch], capture_output=True, text=True, check=False)
    assert other.stdout == "b'back\\n'\n", other.stderr  # a directory of the host, by way of the machine
    assert incus("list", "-f", "csv", "-c", "nstL").splitlines() == [
        "empty,STOPPED,VIRTUAL-MACHINE,m1",
        "v1,RUNNING,VIRTUAL-MACHINE,m1",
    ]

    check_what_it_shows(incus, cluster.members[0])
    check_commands(incus)
    check_its_nic(incus)

    # its daemon and its libvirtd are killed, and it doesn't notice
    incus("exec", "v1", "--", "sync", timeout=BOOT_S)  # a snapshot has what is on the disk, as after a power cut
    incus("snapshot", "create", "v1", "s1")
    first, qemu = cluster.members[0], pid_of(cluster, "qemu/v1.pid")
    os.kill(pid_of(cluster, "libvirtd.pid"), signal.SIGKILL)
    first.kill()
    first.start()
    first.wait_until_ready()
    cluster.wait_until_healthy()
    assert incus("exec", "v1", "--", "cat", "/root/x", timeout=BOOT_S) == "in and out\n"
    assert pid_of(cluster, "qemu/v1.pid") == qemu

    # without its agent it has its address still, and says what is missing
    incus.run("exec", "v1", "--", "sh", "-c", "printf '#!/bin/sh\nexec sleep 1d' >/etc/agent; killall incus-agent")
    wait_for(lambda: MISSING in incus.run("exec", "v1", "--", "true").stderr, "no agent", timeout_s=BOOT_S)
    assert incus("list", "-f", "csv", "-c", "4", "v1") == "10.99.7.7 (eth0)\n"

    # it stands still, goes on, and its power button works
    incus("pause", "v1", timeout=BOOT_S)
    assert incus("list", "-f", "csv", "-c", "s", "v1") == "FROZEN\n"
    incus("resume", "v1", timeout=BOOT_S)
    incus("stop", "v1", timeout=BOOT_S)
    assert gone(qemu)
    wait_for(lambda: not (run_directory(first.directory) / "libvirtd.pid").exists(), "no machine, no libvirtd")

    # a copy of the snapshot is another machine
    incus("copy", "v1/s1", "v2", *here)
    for device in ("web", "eth0"):  # their address is the other one's
        incus("config", "device", "remove", "v2", device)
    incus("start", "v2", timeout=BOOT_S)
    ready(incus, "v2")
    assert incus("exec", "v2", "--", "sh", "-c", "hostname; cat /root/x", timeout=BOOT_S) == "v2\nin and out\n"
    incus.run("exec", "v2", "--", "poweroff", timeout=BOOT_S)
    wait_for(lambda: incus("list", "-f", "csv", "-c", "s", "v2") == "STOPPED\n", "powered off", timeout_s=BOOT_S)
