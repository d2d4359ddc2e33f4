"""The smallest virtual machine that behaves like one of Incus: Debian's cloud kernel, busybox, and a loader for the agent.

Built once, from the kernel's package, into the cache of DebianImage, for tests and the benchmark. The kernel is given directly: no firmware, no boot loader,
a login in seconds even where QEMU emulates all of it.
"""

from __future__ import annotations

import fcntl
import gzip
import io
import os
import re
import shutil
import stat
import subprocess
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path

from incus_actors.testing.images.debian_image import CACHE

VERSION = "10"  #: of this recipe
MODULES = "button evdev virtio_pci virtio_blk virtio_scsi sd_mod sr_mod ext4 isofs virtio_console virtio_net virtio_rng virtio_balloon vmw_vsock_virtio_transport virtiofs tpm_crb"
DISK_BYTES = 40 << 20
METADATA = b"""architecture: x86_64
creation_date: 1700000000
properties: {os: BusyBox, description: tiny virtual machine}
templates:
  /etc/hostname: {when: [create, copy, rename], template: hostname.tpl}
"""
#: What is left to do before the disk is there, as a program of the first file system.
INIT = """#!/bin/busybox sh
B=/bin/busybox; $B mount -t devtmpfs dev /dev; $B mount -t proc proc /proc
exec >/dev/console 2>&1
while read -r M; do $B insmod /m/$M; done </m/order
until [ -b /dev/sda ]; do $B usleep 20000; done
$B mount /dev/sda /new; $B umount /proc; $B mount -o move /dev /new/dev
exec $B switch_root /new /sbin/init
"""
FILES = {
    "etc/inittab": """::sysinit:/etc/boot
::respawn:/etc/agent
ttyS0::askfirst:-/bin/sh
::ctrlaltdel:/bin/reboot
::shutdown:/bin/umount -ar
""",
    "etc/boot": """#!/bin/sh
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t tmpfs run /run; mount -t tmpfs tmp /tmp
mkdir -p /dev/pts /dev/shm; mount -t devpts pts /dev/pts; mount -o remount,rw /; hostname -F /etc/hostname; ip link set lo up
for I in /sys/class/net/e*; do
    [ -e "$I" ] && { ip link set ${I##*/} up; udhcpc -b -S -i ${I##*/} -s /etc/dhcp >/dev/null 2>&1 & }
done
acpid
""",
    "etc/dhcp": """#!/bin/sh
[ "$1" = bound ] && { ip addr flush dev $interface; ip addr add $ip/${mask:-24} dev $interface; [ -z "$router" ] || ip route add default via $router; }
""",
    "etc/acpi/PWRF/00000080": "#!/bin/sh\npoweroff\n",
    "etc/agent": """#!/bin/sh
P=/run/incus_agent; mkdir -p $P /run/mnt /dev/virtio-ports; cd /
for N in /sys/class/virtio-ports/*; do ln -sf ../${N##*/} /dev/virtio-ports/$(cat $N/name); done
mount -t iso9660 /dev/sr0 /run/mnt && { cp -a /run/mnt/. $P/; umount /run/mnt; }
cd $P && exec ./incus-agent
""",
    "etc/passwd": "root:x:0:0:root:/root:/bin/sh\n",
    "etc/group": "root:x:0:\n",
    "etc/hostname": "tiny\n",
}


@dataclass(frozen=True)
class TinyMachine:
    """An image in two parts, and what starts it without firmware."""

    metadata: Path
    disk: Path  #: qcow2
    kernel: Path
    initrd: Path

    def config(self) -> dict[str, str]:
        """The keys of an instance that boots the kernel directly."""
        console = "root=/dev/sda ro console=ttyS0 quiet panic=-1 no_timer_check"
        return {
            "security.csm": "true",
            "security.secureboot": "false",
            "limits.memory": "256MiB",
            "raw.qemu": f"-kernel {self.kernel} -initrd {self.initrd} -append '{console}'",
        }


def tiny_machine(cache: Path = CACHE) -> TinyMachine:
    """Return the files, built if they aren't there."""
    directory = cache / f"tiny-machine-{VERSION}"
    directory.mkdir(parents=True, exist_ok=True)
    found = TinyMachine(*(directory / name for name in ("meta.tar", "disk.qcow2", "vmlinuz", "initrd")))
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not found.disk.exists():
            with tempfile.TemporaryDirectory(dir=directory) as work:
                _build(found, Path(work))
    return found


def _run(*command: str, cwd: Path | None = None) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True, cwd=cwd).stdout


def _build(found: TinyMachine, work: Path) -> None:
    work.chmod(0o755)
    depends = _run("apt-cache", "depends", "linux-image-cloud-amd64")
    package = re.findall(r"Depends: (linux-image-[0-9]\S+)", depends)[0]
    if not list(found.disk.parents[1].glob(f"{package}_*.deb")):  # kept for the next recipe
        _run("apt-get", "-qq", "download", package, cwd=found.disk.parents[1])
    _run("dpkg-deb", "-x", str(next(found.disk.parents[1].glob(f"{package}_*.deb"))), "x", cwd=work)
    version = package.removeprefix("linux-image-")
    modules = in_order(work / f"x/lib/modules/{version}/kernel", MODULES.split())
    order = "".join(f"{module.name}\n" for module in modules)
    entries = {"bin/busybox": Path("/bin/busybox").read_bytes(), "init": INIT.encode(), "m/order": order.encode()}
    entries |= {f"m/{module.name}": module.read_bytes() for module in modules}
    found.initrd.write_bytes(gzip.compress(cpio(entries, ("bin", "dev", "proc", "m", "new")), 3))
    shutil.copyfile(next(work.glob("x/boot/vmlinuz-*")), found.kernel)
    _make_disk(found, work)


def in_order(kernel: Path, names: list[str]) -> list[Path]:
    """Return the files of these modules, each after those that it needs; what is built in has none."""
    files = {path.stem.replace("-", "_"): path for path in kernel.rglob("*.ko")}
    found: dict[str, Path] = {}

    def add(name: str) -> None:
        if name in files and name not in found:
            needs = re.search(rb"\0?depends=([^\0]*)\0", files[name].read_bytes())
            for one in needs[1].decode().split(",") if needs else ():
                add(one.replace("-", "_"))
            found[name] = files[name]

    for name in names:
        add(name)
    return list(found.values())


def _make_disk(found: TinyMachine, work: Path) -> None:
    root = work / "root"
    for name in (
        "bin",
        "sbin",
        "etc/acpi/PWRF",
        "dev",
        "proc",
        "sys",
        "run",
        "tmp",
        "root",
        "mnt",
        "usr/bin",
        "usr/sbin",
        "var/log",  # without it acpid ends, and nobody hears the power button
    ):
        (root / name).mkdir(parents=True)
    shutil.copyfile("/bin/busybox", root / "bin/busybox")
    (root / "bin/busybox").chmod(0o755)
    for applet in _run("/bin/busybox", "--list").split():
        if applet != "busybox":
            (root / "bin" / applet).symlink_to("busybox")
    (root / "sbin/init").symlink_to("../bin/busybox")
    for name, text in FILES.items():
        (root / name).write_text(text)
        (root / name).chmod(0o755 if text.startswith("#!") else 0o644)
    raw = work / "raw"
    raw.touch()
    os.truncate(raw, DISK_BYTES)
    _run("mke2fs", "-q", "-t", "ext4", "-m", "0", "-E", "root_owner=0:0", "-d", str(root), str(raw))
    with tarfile.open(found.metadata, "w") as archive:
        for name, data in (("metadata.yaml", METADATA), ("templates/hostname.tpl", b"{{ instance.name }}\n")):
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    _run("qemu-img", "convert", "-c", "-O", "qcow2", str(raw), str(work / "disk"))
    (work / "disk").replace(found.disk)  # last: with it the others are there


def cpio(files: dict[str, bytes], directories: tuple[str, ...]) -> bytes:
    """Return an archive as kernels unpack it."""
    entries = [(name, stat.S_IFDIR | 0o755, b"") for name in directories]
    entries += [(name, stat.S_IFREG | 0o755, data) for name, data in files.items()]
    found = b""
    for number, (name, mode, data) in enumerate([*entries, ("TRAILER!!!", 0, b"")], 1):
        fields = (number, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(name) + 1, 0)
        head = b"070701" + b"".join(b"%08X" % field for field in fields) + name.encode() + b"\0"
        found += head + b"\0" * (-len(head) % 4) + data + b"\0" * (-len(data) % 4)
    return found
