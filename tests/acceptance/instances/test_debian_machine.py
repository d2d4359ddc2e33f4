"""Machines as everybody has them: UEFI with secure boot, a real Debian with cloud-init, a CD-ROM to install from.

Only when it is asked for: the image is built from Debian's packages, and each emulated boot takes a minute or more.
"""

from __future__ import annotations

import gzip
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from incus_actors.testing.images.debian_image import CACHE
from incus_actors.testing.images.tiny_machine import cpio, tiny_machine
from incus_actors.testing.lab.cluster import LabCluster, wait_for

pytestmark = [
    pytest.mark.may_skip,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(os.environ.get("INCUS_ACTORS_MACHINES", "0") == "0", reason="long: INCUS_ACTORS_MACHINES=1"),
]
BOOT_S = 900
SECURE_BOOT = "/sys/firmware/efi/efivars/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c"
USER_DATA = """#cloud-config
ssh_genkeytypes: []
write_files: [{path: /srv/index.html, content: made by cloud-init}]
runcmd: [systemd-run python3 -m http.server -d /srv 80]
"""
#: Copies the CD-ROM's system to the disk, unless that has it already
INSTALLER = """#!/bin/busybox sh
B=/bin/busybox; $B mount -t devtmpfs dev /dev; $B mount -t proc proc /proc
exec >/dev/console 2>&1
while read -r M; do $B insmod /m/$M; done </m/order
until [ -b /dev/sda ]; do $B usleep 20000; done
if $B head -c 512 /dev/sda | $B grep -q FAT; then echo "runs from its disk"
else
    until [ -e /new/system.img ]; do for D in /dev/sr*; do [ -e /new/system.img ] || { $B umount /new; $B mount -t iso9660 $D /new; }; done; done
    $B cat /new/system.img >/dev/sda && $B sync && echo "has been installed"
fi
$B poweroff -f
"""
GRUB = "linux /vmlinuz console=ttyS0 quiet no_timer_check\ninitrd /initrd\nboot\n"


@pytest.fixture(scope="module")
def image() -> Path:
    directory = CACHE / "debian-machine"
    if not (directory / "esp.img").exists():  # the last of its files
        subprocess.run([Path(__file__).parents[3] / "tools/debian-machine-image", directory], check=True)
    return directory


@pytest.fixture(scope="module")
def lab(incus_on) -> Iterator[LabCluster]:
    lab = LabCluster.in_namespaces(2, prefix="adm")
    try:
        lab.form()
        lab.wait_until_healthy()
        for member in lab.members:
            incus_on(member)("config", "set", "virtual-machines.emulation=true")
        yield lab
    finally:
        lab.destroy()


def test_debian_boots_securely_and_serves_what_cloud_init_was_told(lab, incus_on, image) -> None:
    incus = incus_on(lab.members[1])
    incus("image", "import", str(image / "metadata.tar.xz"), str(image / "rootfs.img"), "--alias", "debian")
    for member in lab.members:
        incus("network", "create", "vmbr", "--target", member.name)
    incus("network", "create", "vmbr", "ipv4.address=10.99.7.1/24", "ipv6.address=none")
    keys = ("-c", f"cloud-init.user-data={USER_DATA}", "-c", "migration.stateful=true", "-c", "limits.memory=512MiB")
    incus("init", "debian", "d1", "--vm", "--target", "m1", "-n", "vmbr", "-d", "root,size=2GiB", *keys, timeout=BOOT_S)
    incus("config", "device", "add", "d1", "orders", "disk", "source=cloud-init:config")
    incus("start", "d1", timeout=BOOT_S)
    listed = wait_for(lambda: incus("list", "-f", "csv", "-c", "4", "d1").strip(), "DHCP", timeout_s=BOOT_S, every_s=2)
    fetch = f"import urllib.request as u; print(u.urlopen('http://{listed.split()[0]}', timeout=20).read().decode())"

    def served(member) -> str:
        return subprocess.run(
            [*member.enter, "python3", "-c", fetch], capture_output=True, text=True, check=False
        ).stdout

    assert (
        wait_for(lambda: served(lab.members[0]), "its service", timeout_s=BOOT_S, every_s=2) == "made by cloud-init\n"
    )
    inside = f"hostname; od -An -tu1 -j4 {SECURE_BOOT}; df -BG --output=size / | tail -1; ls /sys/class/net"
    assert incus("exec", "d1", "--", "sh", "-c", inside).split() == ["d1", "1", "2G", "enp5s0", "lo"]

    # it moves with its firmware's variables, which it can still write there
    boot = incus("exec", "d1", "--", "cat", "/proc/sys/kernel/random/boot_id")
    incus("move", "d1", "--target", "m2", timeout=BOOT_S)
    wait_for(lambda: incus.run("exec", "d1", "--", "true").returncode == 0, "its agent", timeout_s=BOOT_S, every_s=1)
    assert incus("exec", "d1", "--", "cat", "/proc/sys/kernel/random/boot_id") == boot
    variable = "/sys/firmware/efi/efivars/Ours-12345678-1234-1234-1234-123456789abc"
    incus("exec", "d1", "--", "sh", "-c", f"printf '\\7\\0\\0\\0remember this' >{variable}")
    assert b"remember this" in next(lab.members[1].directory.glob("storage-pools/*/*/d1/qemu.nvram")).read_bytes()
    incus("stop", "d1", timeout=BOOT_S)


def installer(image: Path, work: Path) -> Path:
    """Return a CD-ROM with Debian's signed loaders and kernel."""
    tree, machine = work / "cd", tiny_machine()
    (tree / "EFI/debian").mkdir(parents=True)
    (tree / "EFI/debian/grub.cfg").write_text(GRUB)
    (tree / "initrd").write_bytes(machine.initrd.read_bytes() + gzip.compress(cpio({"init": INSTALLER.encode()}, ())))
    shutil.copyfile(machine.kernel, tree / "vmlinuz")
    for command in (
        f"mcopy -s -i {image}/esp.img ::EFI/BOOT EFI/",
        "mkfs.vfat -C system.img 28000",
        "mcopy -s -i system.img EFI vmlinuz initrd ::",
        f"xorriso -as mkisofs -quiet -R -e system.img -no-emul-boot -o {work}/install.iso .",
    ):
        subprocess.run(command.split(), cwd=tree, check=True, capture_output=True)
    return work / "install.iso"


def test_an_empty_machine_is_installed_from_a_cd_rom(lab, incus_on, image, tmp_path) -> None:
    incus = incus_on(lab.members[1])

    def run_to_its_end() -> str:
        incus("start", "e1", timeout=BOOT_S)
        wait_for(lambda: incus("list", "-fcsv", "-cs", "e1") == "STOPPED\n", "its end", timeout_s=BOOT_S, every_s=2)
        return str(incus("console", "e1", "--show-log"))

    incus("init", "e1", "--empty", "--vm", "--target", "m1", "-c", "limits.memory=512MiB", "-d", "root,size=64MiB")
    incus("storage", "volume", "import", "default", str(installer(image, tmp_path)), "cd", "--type=iso", "--target=m1")

    # without a boot loader it waits in its firmware, and says so
    incus("start", "e1", timeout=BOOT_S)
    said = lambda: "No bootable option" in incus("console", "e1", "--show-log")  # noqa: E731
    wait_for(said, "its firmware gives up", timeout_s=BOOT_S, every_s=2)
    assert incus.fails("exec", "e1", "--", "true") == "Error: VM agent isn't currently running"
    incus("stop", "-f", "e1")

    incus("config", "device", "add", "e1", "cd", "disk", "pool=default", "source=cd", "boot.priority=10")
    assert "has been installed" in run_to_its_end()
    incus("config", "device", "remove", "e1", "cd")
    assert "runs from its disk" in run_to_its_end()
