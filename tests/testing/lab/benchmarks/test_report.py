"""The table says whether a goal is met."""

from __future__ import annotations

import pytest

from incus_actors.testing.lab.benchmarks.everyday import sample
from incus_actors.testing.lab.benchmarks.report import show_rows


@pytest.mark.parametrize(("p50", "p99", "said"), [(4, 5, "4 (5) ✔"), (4, 4, "4 (4) ✘"), (2, None, "2 ✘")])
def test_a_goal_for_the_99th_percentile_is_not_met_by_the_median(capsys, p50: float, p99: float, said: str) -> None:
    show_rows([sample("away", "incus_actors", "s", [3.0, 3.0, 4.5], p50, p99=p99)])
    assert said in capsys.readouterr().out
