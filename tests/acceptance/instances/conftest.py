"""What most tests of instances begin with."""

from __future__ import annotations

import pytest


@pytest.fixture
def incus(cluster, incus_on, image):
    """The stock client at the first member; instances of the test are removed."""
    client = incus_on(cluster.members[0])
    yield client
    names = client("list", "-f", "csv", "-c", "n").split()
    if names:
        client("delete", "-f", *names)
