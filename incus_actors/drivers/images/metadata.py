"""metadata.yaml and the templates of one instance's volume, as an operator reads and changes them.

Owns these files beside the root file system. Called by services/instances/metadata.py in a worker thread. An image
brought them, so it must never follow a link, wait at a pipe, or take a name for a path.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import stat
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from incus_actors.drivers.helpers import bounded_yaml
from incus_actors.drivers.storage.specs import NOTES
from incus_actors.errors import BadRequestError, MemberError, NotFoundError

BYTES_MAX = 1 << 20
TEMPLATES_MAX = 48  #: no quota counts those of a virtual machine
STRINGS_MAX = 4000  #: names and values
_NAME = re.compile(r"[^/\0\n]{1,200}")


def read_plain(path: Path) -> bytes:
    """Return what is in a small file, which must be no link nor a pipe. Raises OSError, MemberError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    with os.fdopen(descriptor, "rb") as file:
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise FileNotFoundError(path)
        content = file.read(BYTES_MAX + 1)
    if len(content) > BYTES_MAX:
        raise MemberError(f"{path.name} is larger than {BYTES_MAX >> 20} MiB")
    return content


def write_plain(path: Path, content: bytes | BinaryIO) -> None:
    """Replace a file as a whole: an interrupted change leaves the old one."""
    temporary = path.with_name(f".{path.name}.new")
    with contextlib.suppress(FileNotFoundError):
        temporary.unlink()
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    with os.fdopen(os.open(temporary, flags, 0o644), "wb") as file:
        if isinstance(content, bytes):
            file.write(content)
        else:
            shutil.copyfileobj(content, file)
    temporary.replace(path)


def remove_notes(volume: Path) -> None:
    """Remove what an image says in our place of how its instance is configured: `incus admin recover` would believe it. Raises OSError,
    MemberError for a directory: nothing could be written there, and one that is deep or large would end or stop whoever removes it."""
    for path in (volume / NOTES, volume / f".{NOTES}.new"):
        if path.is_dir() and not path.is_symlink():
            raise MemberError(f"Failed to unpack the image: its {path.name} is a directory")
        path.unlink(missing_ok=True)


def read_metadata(volume: Path) -> dict[str, Any]:
    """Return metadata.yaml, {} if there is none. Raises MemberError for one that can't be read."""
    try:
        found = bounded_yaml.load(read_plain(volume / "metadata.yaml"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise MemberError(f"metadata.yaml can't be read: {error}") from error
    if not isinstance(found, dict):
        return {}
    found = {key: value for key, value in found.items() if value is not None}
    return found | {"properties": _texts(found.get("properties", {}))}


def _texts(properties: object) -> dict[str, str]:
    """Return properties as their image has them: `release: 12` is a text. Raises MemberError."""
    if not isinstance(properties, dict) or any(isinstance(one, dict | list | set) for one in properties.values()):
        raise MemberError("metadata.yaml can't be read: its properties are no map of texts")
    given = {key: value for key, value in properties.items() if value is not None}
    return {str(key): str(value).lower() if isinstance(value, bool) else str(value) for key, value in given.items()}


def write_metadata(volume: Path, metadata: dict[str, Any]) -> None:
    """Replace metadata.yaml. Raises BadRequestError for one that would keep threads busy, and that nobody could read again."""

    if msgspec.json.encode(metadata).count(b'"') > 2 * STRINGS_MAX:
        raise BadRequestError("The metadata has too many parts")
    write_plain(volume / "metadata.yaml", bounded_yaml.dump(metadata, allow_unicode=True))


def _templates(volume: Path) -> Path:
    """Return the directory. Raises MemberError if the image made something else of it."""
    directory = volume / "templates"
    with contextlib.suppress(FileNotFoundError):
        if not stat.S_ISDIR(directory.lstat().st_mode):
            raise MemberError("The instance's templates are no directory")
    return directory


def _template(volume: Path, name: str) -> Path:
    if not _NAME.fullmatch(name) or name.startswith("."):
        raise MemberError("Invalid template filename")
    return _templates(volume) / name


def template_names(volume: Path) -> list[str]:
    """Return the names of all templates, sorted."""
    try:
        entries = list(os.scandir(_templates(volume)))
    except FileNotFoundError:
        return []
    return sorted(
        e.name for e in entries if e.is_file(follow_symlinks=False) and e.name.isprintable() and e.name[0] != "."
    )


def read_template(volume: Path, name: str) -> bytes:
    """Return one template. Raises NotFoundError, MemberError "Invalid template filename"."""
    try:
        return read_plain(_template(volume, name))
    except OSError as error:
        raise NotFoundError(f'Template "{name}" not found') from error


def write_template(volume: Path, name: str, content: bytes) -> None:
    """Make or replace one. Raises MemberError, BadRequestError if it is too large, or one too many."""
    path = _template(volume, name)
    if len(content) > BYTES_MAX:
        raise BadRequestError(f"A template may have {BYTES_MAX >> 20} MiB at most")
    if not path.exists() and len(template_names(volume)) >= TEMPLATES_MAX:
        raise BadRequestError(f"An instance may have {TEMPLATES_MAX} templates at most")
    path.parent.mkdir(mode=0o711, exist_ok=True)
    try:
        write_plain(path, content)
    except OSError as error:  # an image may have a directory there
        raise BadRequestError(f'Template "{name}" can\'t be written: {error.strerror}') from error


def delete_template(volume: Path, name: str) -> None:
    """Remove one. Raises NotFoundError, MemberError."""
    try:
        _template(volume, name).unlink()
    except (FileNotFoundError, IsADirectoryError) as error:
        raise NotFoundError(f'Template "{name}" not found') from error
