"""Builds a real Debian image from Debian's packages: the measure for what everybody's images are like.

Owns the recipe and a cache that outlives the run: the packages are fetched once, however many ask. Called by tests, the
demo, benchmarks and `tools/debian-image`; needs root, mmdebstrap and Debian's mirrors. Must never run inside a daemon:
it takes minutes.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import platform
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from msgspec import Struct

from incus_actors.drivers.base import DriverError

CACHE = Path(os.environ.get("INCUS_ACTORS_CACHE", "") or Path.home() / ".cache/incus-actors")
_FRESH_S = 30 * 24 * 3600  #: older than this, the packages have had their updates
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_NETWORK = "[Match]\nName=eth0\n\n[Network]\nDHCP=yes\n\n[DHCPv4]\nUseDomains=true\n"
_METADATA = """architecture: {architecture}
creation_date: {created_at}
properties:
  architecture: {debian}
  description: Debian {release} {debian} ({serial})
  name: debian-{release}-{debian}
  os: Debian
  release: {release}
  serial: "{serial}"
  variant: default
templates:
  /etc/hostname:
    when: [create, copy]
    template: hostname.tpl
"""


class DebianFiles(Struct, frozen=True):
    """What a recipe gives. All of one file system: a unified tarball, and the parts of a split image."""

    unified: Path  #: tar.zst
    metadata: Path  #: tar.xz
    squashfs: Path


class DebianImage(Struct, frozen=True):
    """The recipe: systemd, D-Bus, an address by DHCP on eth0, names by systemd-resolved."""

    release: str = "bookworm"
    packages: tuple[str, ...] = ("systemd-sysv", "dbus", "udev", "iproute2", "iputils-ping", "systemd-resolved")
    squashfs_level: int = 1  #: of zstd; mksquashfs' own, 15, takes most of a minute

    def files(self, cache: Path = CACHE) -> DebianFiles:
        """Return the files, built if they are not there or old. Blocks for minutes then. Raises DriverError."""
        recipe = hashlib.sha256(f"{self}{_NETWORK}{_METADATA}{platform.machine()}".encode()).hexdigest()[:12]
        directory = cache / f"debian-{self.release}-{recipe}"
        directory.mkdir(parents=True, exist_ok=True)
        found = DebianFiles(*(directory / name for name in ("image.tar.zst", "meta.tar.xz", "root.squashfs")))
        with (directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # several test processes want it at once: one builds
            if not found.unified.exists() or time.time() - found.unified.stat().st_mtime > _FRESH_S:
                self._build(found, directory)
        return found

    def _build(self, files: DebianFiles, directory: Path) -> None:
        if os.geteuid() != 0 or shutil.which("mmdebstrap") is None:
            raise DriverError("A Debian image is built by root with mmdebstrap", remedy="apt-get install mmdebstrap")
        with tempfile.TemporaryDirectory(dir=directory, prefix="work-") as name:
            work = Path(name)
            work.chmod(0o755)  # apt fetches as a user of its own
            rootfs = work / "rootfs"
            include = f"--include={','.join(self.packages)}"
            without = [f"--dpkgopt=path-exclude=/usr/share/{tree}/*" for tree in ("man", "doc", "locale", "info")]
            # In a mount namespace of its own: whatever ends it, /proc and /sys are not left mounted in there.
            _run(
                "unshare",
                "--mount",
                "mmdebstrap",
                "--variant=minbase",
                "--format=directory",
                include,
                *without,
                self.release,
                str(rootfs),
            )
            self._finish(rootfs)
            self._describe(work)
            zstd, numeric = "--zstd", ("--numeric-owner", "--xattrs", "--xattrs-include=security.capability")
            parts = ["metadata.yaml", "templates"]
            _run("tar", "-C", name, *numeric, "-cJf", str(work / "meta"), *parts)
            compression = ("-comp", "zstd", "-Xcompression-level", str(self.squashfs_level))
            _run("mksquashfs", str(rootfs), str(work / "squashfs"), "-quiet", "-no-progress", *compression)
            _run("tar", "-C", name, *numeric, zstd, "-cf", str(work / "unified"), *parts, "rootfs")
            (work / "meta").replace(files.metadata)
            (work / "squashfs").replace(files.squashfs)
            (work / "unified").replace(files.unified)  # last: with it the others are there

    @staticmethod
    def _finish(rootfs: Path) -> None:
        """Make the machine that a container is to be."""
        (rootfs / "etc/systemd/network/eth0.network").write_text(_NETWORK)
        (rootfs / "etc/machine-id").write_text("")
        (rootfs / "etc/hostname").write_text("debian\n")
        (rootfs / "etc/hosts").write_text("127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n")
        resolver = rootfs / "etc/resolv.conf"
        resolver.unlink(missing_ok=True)
        resolver.symlink_to("../run/systemd/resolve/stub-resolv.conf")
        # Its own: where this runs there need be no systemd.
        _run("chroot", str(rootfs), "systemctl", "enable", "systemd-networkd.service", "systemd-resolved.service")

    def _describe(self, work: Path) -> None:
        now = time.time()
        machine = platform.machine()
        text = _METADATA.format(
            architecture=machine,
            debian=_ARCHITECTURES.get(machine, machine),
            release=self.release,
            created_at=int(now),
            serial=time.strftime("%Y%m%d_%H:%M", time.gmtime(now)),
        )
        (work / "metadata.yaml").write_text(text)
        (work / "templates").mkdir()
        (work / "templates/hostname.tpl").write_text("{{ container.name }}\n")


def _run(*command: str) -> None:
    """Run a tool. Raises DriverError with its last words."""
    found = subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, check=False)
    if found.returncode != 0:
        raise DriverError(f"{command[0]} failed: {found.stderr.strip()[-2000:]}")
