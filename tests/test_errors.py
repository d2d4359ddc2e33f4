"""What users read of an error."""

from __future__ import annotations

import errno

import pytest

from incus_actors.errors import BadRequestError, MemberError, with_remedy


@pytest.mark.parametrize(
    ("text", "read"), [("Failed to copy: Too small", "Failed to copy: Too small (grow it)"), ("No leader", "No leader")]
)
def test_a_remedy_goes_with_the_text_that_it_is_for(text: str, read: str) -> None:
    error = MemberError(text)
    error.__context__ = BadRequestError("Too small", remedy="grow it")
    assert with_remedy(error) == read


def test_whatever_meets_a_full_volume_says_what_to_do() -> None:
    assert 'give it a larger "size"' in with_remedy(OSError(errno.EDQUOT, "Disk quota exceeded"))


def test_nobody_reads_the_number_of_an_error() -> None:
    error = MemberError(f"Failed to copy: {OSError(errno.ENOENT, 'No such file or directory', 'a')}")
    assert with_remedy(error) == "Failed to copy: No such file or directory: 'a'"
    assert with_remedy(OSError(errno.EDQUOT, "Disk quota exceeded")).startswith("Disk quota exceeded (the volume is")
    assert with_remedy(OSError(-2, "Name or service not known")) == "Name or service not known"
