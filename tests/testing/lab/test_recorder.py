"""The recorder of a nemesis run must see an instance that runs twice, or has lost too much, and nothing where all is well."""

from __future__ import annotations

from pathlib import Path

import pytest

from incus_actors.testing.lab.recorder import Gap, Life, Recorder, losses_s, ran_twice, verdict


def life(member: str, first_s: float, last_s: float, found_s: float | None = None) -> Life:
    return Life("c1", f"{member}-{first_s:g}", member, found_s, first_s, last_s, last_s)


def test_one_life_after_the_other_is_fine() -> None:
    lives = [life("m2", 25, 40, found_s=19), life("m1", 10, 20), life("m1", 41, 50, found_s=40)]
    assert verdict(lives) == []
    assert losses_s(lives) == {"m2-25": 1, "m1-41": 0}


def test_two_lives_at_the_same_time_are_found() -> None:
    old, new = life("m1", 10, 30), life("m2", 25, 40, found_s=24)
    (twice,) = ran_twice([new, old])
    assert (twice.older, twice.newer, twice.begin_s, twice.end_s) == (old, new, 25, 30)
    assert verdict([new, old]) == [
        "c1 ran twice for 5.00 s: life m1-10 on m1 until 30.00, life m2-25 on m2 since 25.00"
    ]


def test_a_long_life_is_held_against_all_that_follow() -> None:
    lives = [life("m1", 10, 60), life("m2", 20, 30, found_s=20), life("m3", 40, 50, found_s=30)]
    assert [(twice.older.member, twice.newer.member) for twice in ran_twice(lives)] == [("m1", "m2"), ("m1", "m3")]


@pytest.mark.parametrize(
    ("gap", "count"),
    [(Gap("m1", 20, 31), 0), (Gap("m2", 20, 31), 1), (Gap("m1", 26, 31), 1), (Gap("m1", 20, 29), 1)],
)
def test_only_who_had_neither_daemon_nor_guard_may_run_on(gap: Gap, count: int) -> None:
    assert len(ran_twice([life("m1", 10, 30), life("m2", 25, 40, found_s=24)], [gap])) == count


def test_what_is_lost_is_what_had_been_counted() -> None:
    """Not the time between two lives; but also what the life before had begun with, if not even that is there."""
    lives = [
        life("m1", 10, 20),
        life("m2", 30, 34, found_s=16),
        life("m1", 40, 45, found_s=16),
        life("m3", 50, 51, found_s=12),
    ]
    assert losses_s(lives) == {"m2-30": 4, "m1-40": 4, "m3-50": 5 + 4}
    assert verdict([life("m1", 10, 30), life("m2", 35, 36, found_s=19)]) == [
        "c1 began on m2 at 35.00 without the last 11.0 s that it had counted"
    ]
    assert losses_s([life("m1", 10, 30), life("m2", 35, 36)])["m2-35"] == 20


def test_a_copy_of_a_frozen_instance_lacks_nothing_before_the_thaw() -> None:
    old = Life("c1", "old")
    for tenth in (*range(100, 121), *range(150, 231)):
        old.hear(f"counted {tenth / 10}")
    assert losses_s([old, life("m2", 30, 31, found_s=11.9)]) == {"m2-30": 8}
    assert losses_s([old, life("m2", 30, 31, found_s=11)]) == {"m2-30": 12}, "a later pause makes no copy younger"


def test_words_are_read_as_they_come(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path, lambda instance, name: f"{instance} {name}", [])
    file = tmp_path / "c1.with.dots.abc"
    file.write_text("from \nruns 10.00\ncounted 10.05\nruns 10.")
    recorder.look()
    assert recorder.lives["abc"] == Life("c1.with.dots", "abc", "c1.with.dots abc", None, 10.0, 10.05, 10.05)
    with file.open("a") as more:
        more.write("10\nruns 10.15\n")
    (tmp_path / "c1.with.dots.def").write_text("from 10.05 abc\nruns 10.12\ncounted 10.13\n")
    assert list(recorder.running(10.1)) == ["c1.with.dots"]
    assert [str(twice)[:31] for twice in recorder.twice] == ["c1.with.dots ran twice for 0.01"]
    assert recorder.lives["def"].found_s == 10.05
