"""What projects have sent to this member, and what lies beside its database until something is made of it.

Owns the one account of that: images, ISO images, backups of volumes and of instances. A part of Host; must never count a file that is gone.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path


class Uploads:
    """By the project that the request names."""

    def __init__(self) -> None:
        self.images: Counter[str] = Counter()  #: bytes that have no row yet
        self._files: dict[str, Counter[Path]] = {}

    def add(self, project: str, file: Path, size_bytes: int) -> None:
        """Count more of a file, for as long as that is there."""
        if file not in self._files.get(project, ()):
            self._forget_gone(project)
        self._files.setdefault(project, Counter())[file] += size_bytes

    def bytes_of(self, project: str, *, exactly: bool = True) -> int:
        """Return how much it is together; unless `exactly`, maybe with files that have gone."""
        if exactly:
            self._forget_gone(project)
        return self.images[project] + sum(self._files.get(project, {}).values())

    def _forget_gone(self, project: str) -> None:
        if left := {file: size for file, size in self._files.pop(project, {}).items() if file.exists()}:
            self._files[project] = Counter(left)
