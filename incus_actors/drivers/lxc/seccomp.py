"""Which system calls a container may use: the policy file that liblxc reads.

Owns pure functions. Called by drivers/lxc/driver.py; what is given here may bring lines of its own only through
`raw.seccomp`, which projects forbid to tenants.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping
from typing import Final

from incus_actors.drivers.lxc import notify
from incus_actors.errors import BadRequestError
from incus_actors.model.config_values import is_true

#: BTRFS_IOC_SNAP_DESTROY_V2 takes the id of any subvolume of the pool, also of one in another instance's volume. Programs use the first version,
#: which takes a name.
_DESTROY_BY_ID: Final = f"ioctl errno 25 [1,{0x5000943F},SCMP_CMP_MASKED_EQ,{0xFFFFFFFF}]\n"
#: Denied in every instance: they reach through namespaces or into the kernel (the list of LXC's common.seccomp, and the one above).
_DENIED: Final = f"""reject_force_umount
[all]
kexec_load errno 38
kexec_file_load errno 38
open_by_handle_at errno 38
init_module errno 38
finit_module errno 38
delete_module errno 38
{_DESTROY_BY_ID}"""
#: Denied in restricted projects: every request of btrfs (type 0x94), for those see the pool and not the volume. A subvolume that somebody makes has
#: no quota. Data that files share (FICLONE, and copy_file_range) is counted once, but a move writes all of it out. Programs are told that it is no
#: btrfs: they make directories, and copy the bytes.
_OWN: Final = f"copy_file_range errno 38\nioctl errno 25 [1,{0x9400},SCMP_CMP_MASKED_EQ,{0xFF00}]\n"
#: Denied there, too. The kernel's keys are those of a user of the host, so root of one container can take the keyring of root of another; even
#: isolated ids are the higher ones of all others. Programs are told that the kernel has no keys.
_KEY_CALLS: Final = ("add_key", "keyctl", "request_key")
_KEYS: Final = "".join(f"{call} errno 38\n" for call in _KEY_CALLS)
#: Denied where such a project limits memory: the kernel charges the rings of packet sockets (SOL_PACKET: PACKET_RX_RING, PACKET_TX_RING) and of
#: SOL_XDP to nobody. io_uring and the socketcall of 32-bit programs set options that no filter sees.
_RING_CALLS: Final = ("setsockopt", "socketcall", "io_uring_setup")
_IS: Final = f"SCMP_CMP_MASKED_EQ,{0xFFFFFFFF}"
_RINGS: Final = f"""socketcall errno 38 [0,14,{_IS}]
setsockopt errno 1 [1,263,{_IS}] [2,5,{_IS}]
setsockopt errno 1 [1,263,{_IS}] [2,13,{_IS}]
setsockopt errno 1 [1,283,{_IS}]
io_uring_setup errno 38
"""
_LOAD, _IF, _RETURN = 0x20, 0x15, 0x06
#: liblxc skips rules for setsockopt on i386, where it has two numbers. In classic BPF: what to do, steps to skip if equal and if not, the value.
_RINGS_OF_I386: Final = (
    (_LOAD, 0, 0, 4),
    (_IF, 0, 6, 0x40000003),  # AUDIT_ARCH_I386
    (_LOAD, 0, 0, 0),
    (_IF, 0, 4, 366),  # setsockopt
    (_LOAD, 0, 0, 24),  # its level
    (_IF, 1, 0, 263),
    (_IF, 0, 1, 283),
    (_RETURN, 0, 0, 0x00050001),  # EPERM
    (_RETURN, 0, 0, 0x7FFF0000),  # allowed
)
#: Their failure is ignored, and leaves a descriptor open.
_CLOSING: Final = ("close", "close_range", "fcntl", "fcntl64")
_ARCHITECTURES: Final = r"all|x86|x86_64|x32|arm|arm64|ppc|ppc64|ppc64le|s390x?|mips\w*|riscv64|loongarch64"
_CALL = re.compile(
    rf"\[({_ARCHITECTURES})\]|[a-z0-9_]+( (errno [0-9]{{1,4}}|kill|trap|log|allow))?( \[[0-9a-zA-Z_,]+\])*"
)
_ALLOWED: Final = "security.syscalls.allow"
_DENY_KEYS: Final = ("security.syscalls.deny", "security.syscalls.deny_compat", "security.syscalls.deny_default")


def policy(config: Mapping[str, str], *, restricted: bool = False, memory_limited: bool = False) -> str:
    """Return the whole policy; `restricted`: of an instance that may not get around its limits; `memory_limited`: by its project.
    Raises BadRequestError for lines that are none, or would lift what is denied there."""
    if raw := config.get("raw.seccomp"):
        return raw if raw.endswith("\n") else f"{raw}\n"
    if allowed := config.get(_ALLOWED):
        if any(config.get(key) for key in _DENY_KEYS):
            raise BadRequestError("security.syscalls.allow is mutually exclusive with security.syscalls.deny*")
        return "2\nallowlist\n[all]\n" + _lines(_ALLOWED, allowed, restricted=restricted)
    handed = "".join(f"{rule}\n" for rule in notify.rules(config))
    default = _DENIED if is_true(config.get("security.syscalls.deny_default") or "true") else ""
    return (
        "2\ndenylist\n"
        + default
        + "[all]\n"
        + (_OWN + _KEYS if restricted else "")
        + (_RINGS if memory_limited else "")
        + _lines("security.syscalls.deny", config.get("security.syscalls.deny", ""), restricted=restricted)
        + handed
    )


def own_filter(text: str) -> str:
    """Return the filter that our helper loads beside this policy, in hex; "" if none."""
    return b"".join(struct.pack("=HBBI", *step) for step in _RINGS_OF_I386).hex() if _RINGS in text else ""


def _lines(key: str, text: str, *, restricted: bool) -> str:
    found = [line.strip() for line in text.splitlines() if line.strip() and not line.strip().startswith("#")]
    for line in found:
        if not _CALL.fullmatch(line):
            raise BadRequestError(f"Invalid line in {key}: {line}")
        if key != _ALLOWED and line.split()[0] == "sendmsg":
            raise BadRequestError(f'No container starts without "sendmsg": take it out of {key}')
        if restricted and (part := _forbidden(line)):
            raise BadRequestError(f'"{part}" in {key} is forbidden in restricted projects')
    return "".join(f"{line}\n" for line in found)


def _forbidden(line: str) -> str:
    """Return what a tenant may not say of a valid line, "" if nothing. His rules hold for liblxc and our helper, too, while these still have
    descriptors of the host: they may end them, but not deceive them."""
    call, *action = line.split()
    if call in ("ioctl", "copy_file_range", *_KEY_CALLS, *_RING_CALLS):  # it could lift our rules for these
        return call
    if action[:1] == ["errno"] and (action[1].startswith("0") or call in _CLOSING):
        return " ".join((call, *action[:2]))
    return ""
