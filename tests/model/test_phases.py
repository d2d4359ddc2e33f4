"""States of pools and networks on their members."""

from __future__ import annotations

from incus_actors.model.phases import Phase


def test_clients_only_hear_words_that_they_know():
    assert [state.label for state in Phase] == [
        "Pending",
        "Created",
        "Errored",
        "Pending",
        "Pending",
        "Errored",
        "Pending",
        "Pending",
    ]
