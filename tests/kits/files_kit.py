"""Files that naive copies lose: hard links, pipes, holes, owners, capabilities, dead links; and a way to files that only root may reach."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path


def strange_files(rootfs: Path) -> None:
    """What naive copies lose."""
    (rootfs / "one").write_text("linked")
    os.link(rootfs / "one", rootfs / "two")
    os.mkfifo(rootfs / "pipe", 0o640)
    os.chown(rootfs / "one", 1234, 4321)
    with (rootfs / "sparse").open("wb") as file:
        file.truncate(64 << 20)
        file.seek(32 << 20)
        file.write(b"middle")
    (rootfs / "program").write_text("")
    subprocess.run(["setcap", "cap_net_raw+ep", rootfs / "program"], check=True)
    os.setxattr(rootfs / "program", "user.note", b"kept")
    os.symlink("/nowhere", rootfs / "dead")
    (rootfs / "closed").mkdir(0o550)  # as /root and /usr/bin of Fedora
    (rootfs / "pipe").chmod(0o666)


def check_strange_files(rootfs: Path) -> None:
    one, two = (rootfs / "one").stat(), (rootfs / "two").stat()
    assert (one.st_ino, one.st_uid, one.st_gid) == (two.st_ino, 1234, 4321)
    assert ((rootfs / "pipe").stat().st_mode, (rootfs / "closed").stat().st_mode) == (0o10666, 0o40550)
    sparse = (rootfs / "sparse").stat()
    assert sparse.st_size == 64 << 20
    assert sparse.st_blocks * 512 < 1 << 20
    assert "cap_net_raw" in subprocess.run(["getcap", rootfs / "program"], capture_output=True, text=True).stdout
    assert os.getxattr(rootfs / "program", "user.note") == b"kept"
    assert os.readlink(rootfs / "dead") == "/nowhere"


def reachable_for_all(paths: list[Path], spare: Path) -> list[str]:
    """Return commands for an ordinary user's private mount namespace in which everybody may enter these paths, whatever directories
    above them are closed: an empty, open one is put in place of each, with only the paths in it. `spare`: an empty directory."""
    places = {path: spare / str(number) for number, path in enumerate(sorted(set(paths)))}
    commands = ["mount --make-rprivate /"]
    commands += [f"mkdir {kept} && mount --bind {path} {kept}" for path, kept in places.items()]
    for closed in sorted({up for path in paths for up in path.parents if not up.stat().st_mode & 0o001}):
        commands.append(f"mount -t tmpfs -o mode=755 tmpfs {closed}")
        for path, kept in places.items():
            if closed in path.parents:
                commands.append(f"mkdir -p {path} && mount --bind {kept} {path}")
    return commands
