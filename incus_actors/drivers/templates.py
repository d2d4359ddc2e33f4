"""File templates of images: hostname, hosts and the like, rendered into a root file system.

Owns the marker `apply-template` of a volume (what must be rendered at the next start), and how files get into an instance;
template_language.py has the language. Called by the instance drivers before init starts; must never follow a symbolic link: the tree
belongs to the instance, we write as root.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct, structs

from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.helpers import bounded_yaml
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.template_language import TemplateContext, UnsupportedTemplateError, render_all
from incus_actors.durable import sync_directory

_log = logging.getLogger(__name__)

MARKER = "apply-template"
_TEMPLATE_BYTES_MAX = 1 << 20
_TEMPLATES_CHARACTERS_MAX = 4 << 20  #: of all that are due: many may be one file
_TOLD_LINES, _TOLD_CHARACTERS = 20, 600
_TRIGGER_BYTES_MAX = 64  #: of the marker: an archive may have brought one of any size


class PendingFile(Struct, frozen=True):
    """A file that is to be written into an instance, unless it is `create_only` and there."""

    path: str
    text: str
    create_only: bool = False


def mark(volume: Path, trigger: str) -> None:
    """Have the templates for `trigger` (create, copy, rename) rendered at the next start. Raises OSError."""
    marker = volume / MARKER
    marker.unlink(missing_ok=True)  # the image may have brought one: a link, or a pipe that nobody reads
    descriptor = os.open(marker, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o644)
    with os.fdopen(descriptor, "w") as file:
        file.write(f"{trigger}\n")
        # All else of a copy is on the disk by now; without this it would keep its original's name
        if trigger == "copy":
            file.flush()
            os.fsync(descriptor)
            sync_directory(volume)


def _open_plain(path: Path) -> int:
    """Open a file of an image for reading. Raises OSError, also for a link or anything that could block."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, "no plain file", str(path))
    return descriptor


async def apply_pending(spec: InstanceSpec, owner: tuple[int, int]) -> list[str]:
    """Render what the marker and the start ask for; return one line per template that was left out.

    `owner`: uid and gid that files must get on disk. Raises OSError only for the marker itself.
    """
    files, skipped = await pending_files(spec)

    def write() -> None:
        for file in files:
            try:
                write_inside(spec.rootfs, file.path, file.text, owner, create_only=file.create_only)
            except (OSError, UnsupportedTemplateError) as error:
                skipped.append(f"template of {file.path} left out: {error}")
        applied(spec)

    await on_pool(write)
    return skipped


async def pending_files(spec: InstanceSpec) -> tuple[list[PendingFile], list[str]]:
    """Return the files to be written into an instance, and a line per template that was left out. They are due until `applied`.

    Raises OSError only for the marker itself.
    """
    due, skipped = await on_pool(_due, spec)
    rendered = await render_all({file.path: (file.text, context) for file, context in due})
    skipped += [f"template of {path} left out: {reason}" for path, reason in rendered.wrong.items()]
    texts = rendered.texts
    return [structs.replace(file, text=texts[file.path]) for file, _ in due if file.path in texts], skipped


def report_left_out(spec: InstanceSpec, skipped: Sequence[str], file: Path) -> None:
    """Tell the first of these lines in the daemon's log, and in one of the instance, which its owner can read. Raises OSError."""
    lines = [repr(line.replace(str(spec.volume_dir), "")[:_TOLD_CHARACTERS])[1:-1] for line in skipped[:_TOLD_LINES]]
    if len(skipped) > len(lines):
        lines.append(f"{len(skipped) - len(lines)} more templates left out")
    for line in lines:
        _log.warning("%s: %s", spec.name, line)
    if lines:
        file.write_text("".join(f"{line}\n" for line in lines))


def applied(spec: InstanceSpec) -> None:
    """Forget what was due. Raises OSError."""
    (spec.volume_dir / MARKER).unlink(missing_ok=True)


def _due(spec: InstanceSpec) -> tuple[list[tuple[PendingFile, TemplateContext]], list[str]]:
    """Return the templates that are to be rendered now, and a line for each that can't be read."""
    triggers = ["start"]
    with contextlib.suppress(FileNotFoundError), os.fdopen(_open_plain(spec.volume_dir / MARKER), "rb") as file:
        triggers.insert(0, file.read(_TRIGGER_BYTES_MAX).decode(errors="replace").strip())
    due = []
    skipped = []
    try:
        templates = _load(spec.volume_dir, triggers)
    except ValueError as error:
        templates = {}
        skipped.append(f"templates left out: metadata.yaml can't be read: {error}")
    room = _TEMPLATES_CHARACTERS_MAX
    for path, template in templates.items():
        when = template.get("when")
        trigger = next((name for name in triggers if isinstance(when, list) and name in when), None)
        if trigger is None:
            continue
        try:
            text = _text(spec, template)
        except (OSError, UnicodeDecodeError, UnsupportedTemplateError) as error:
            skipped.append(f"template of {path} left out: {error}")
            continue
        room -= len(text)
        if room < 0:
            skipped.append(f"template of {path} and those after it left out: they are too long")
            break
        create_only = template.get("create_only") is True
        due.append((PendingFile(path, text, create_only), _context(spec, path, template, trigger)))
    return due, skipped


def _load(volume: Path, triggers: list[str]) -> dict[str, dict[str, object]]:
    try:
        with os.fdopen(_open_plain(volume / "metadata.yaml"), "rb") as file:
            content = file.read(_TEMPLATE_BYTES_MAX + 1)
    except FileNotFoundError:
        return {}
    wanted = b"templates" in content and any(trigger.encode() in content for trigger in triggers)
    if not wanted or len(content) > _TEMPLATE_BYTES_MAX:
        return {}
    loaded = bounded_yaml.load(content)
    templates = loaded.get("templates") if isinstance(loaded, dict) else None
    if not isinstance(templates, dict | None) or any("\0" in str(path) for path in templates or ()):
        raise ValueError('"templates" is no map of paths')
    return {str(path): item for path, item in (templates or {}).items() if isinstance(item, dict)}


def _text(spec: InstanceSpec, template: Mapping[str, object]) -> str:
    name = str(template.get("template", ""))
    if not name or "/" in name or "\0" in name or name.startswith("."):
        raise UnsupportedTemplateError(f"bad template name {name!r}")
    # No instance can make a link there, but an older refresh has left some
    if (spec.volume_dir / "templates").is_symlink():
        raise UnsupportedTemplateError("templates is a link")
    with os.fdopen(_open_plain(spec.volume_dir / "templates" / name), "rb") as file:
        return file.read(_TEMPLATE_BYTES_MAX).decode()


def _context(spec: InstanceSpec, path: str, template: Mapping[str, object], trigger: str) -> TemplateContext:
    properties = template.get("properties")
    instance = {
        "name": spec.name,
        "type": spec.type,
        "architecture": spec.architecture,
        "privileged": "true" if spec.privileged else "false",
        "ephemeral": "true" if spec.ephemeral else "false",
    }
    given = {str(key): str(value) for key, value in properties.items()} if isinstance(properties, dict) else {}
    return TemplateContext(trigger, path, instance, spec.config, given, spec.devices)


def write_inside(root: Path, path: str, text: str, owner: tuple[int, int], *, create_only: bool = False) -> None:
    """Write a file below `root`, replacing it atomically and keeping its mode and owner.

    Missing directories are made. Raises OSError, also if any part of the path is a symbolic link.
    """
    parts = [part for part in path.split("/") if part and part != "."]
    if not parts or ".." in parts:
        raise UnsupportedTemplateError(f"bad path {path!r}")
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
    directory = os.open(root, flags)
    try:
        for part in parts[:-1]:
            with contextlib.suppress(FileExistsError):
                os.mkdir(part, 0o755, dir_fd=directory)
                os.chown(part, *owner, dir_fd=directory, follow_symlinks=False)
            below = os.open(part, flags, dir_fd=directory)
            os.close(directory)
            directory = below
        _replace(directory, parts[-1], text, owner, create_only)
    finally:
        os.close(directory)


def _replace(directory: int, name: str, text: str, owner: tuple[int, int], create_only: bool) -> None:
    mode = 0o644
    with contextlib.suppress(FileNotFoundError):
        found = os.stat(name, dir_fd=directory, follow_symlinks=False)
        if create_only:
            return
        owner, mode = (found.st_uid, found.st_gid), found.st_mode & 0o777
    temporary = f".{name}.incus-actors"
    with contextlib.suppress(FileNotFoundError):
        os.unlink(temporary, dir_fd=directory)
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
    descriptor = os.open(temporary, flags, 0o600, dir_fd=directory)
    with os.fdopen(descriptor, "w") as file:
        file.write(text)
        os.fchown(file.fileno(), *owner)
        os.fchmod(file.fileno(), mode)
    os.rename(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
