"""Who was lost three times in ten minutes is avoided for thirty."""

from __future__ import annotations

from incus_actors.domain.leases.flapping import Flapping


def test_three_losses_close_together_count_and_are_forgotten() -> None:
    flapping = Flapping()
    for now_s in (0, 400, 800):
        flapping.lost(2, now_s)
    flapping.lost(3, 800)
    assert flapping.members(800) == set()
    flapping.lost(2, 900)
    assert (flapping.members(900 + 1799), flapping.members(900 + 1800)) == ({2}, set())
