"""When cron expressions and aliases are due."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from incus_actors.domain import schedules
from incus_actors.domain.instance_config import check_config
from incus_actors.errors import BadRequestError

SUNDAY = datetime(2026, 3, 1, 0, 0, tzinfo=UTC)  # a first of the month, too


@pytest.mark.parametrize(
    ("schedule", "moment", "expected"),
    [
        ("", SUNDAY, False),
        ("* * * * *", SUNDAY, True),
        ("0 0 * * *", SUNDAY, True),
        ("1 0 * * *", SUNDAY, False),
        ("*/15 * * * *", SUNDAY.replace(minute=45), True),
        ("*/15 * * * *", SUNDAY.replace(minute=46), False),
        ("5-10/5 3,4 * mar sun", SUNDAY.replace(hour=4, minute=10), True),
        ("5-10/5 3,4 * mar sun", SUNDAY.replace(hour=5, minute=10), False),
        ("*/5 1-3 ? jan-mar mon,wed", SUNDAY.replace(day=2, hour=1, minute=5), True),
        ("30/10 * * * *", SUNDAY.replace(minute=50), True),
        ("0 0 * * 7", SUNDAY, True),
        ("0 0 * * 1-5", SUNDAY, False),
        ("0 0 15 * 0", SUNDAY, True),  # one of the two days is enough
        ("0 0 15 * 1", SUNDAY, False),
        ("@daily", SUNDAY, True),
        ("@hourly", SUNDAY.replace(hour=7), True),
        ("@weekly", SUNDAY, True),
        ("@weekly", SUNDAY.replace(day=2), False),
        ("@monthly, @hourly", SUNDAY.replace(day=2, hour=9), True),
        ("@yearly", SUNDAY, False),
        ("@yearly", SUNDAY.replace(month=1), True),
        ("@never", SUNDAY, False),
        ("@startup", SUNDAY, False),
        pytest.param("* * * * " + "1," * 50_000 + "0", SUNDAY, False, id="what costs a second of every minute"),
    ],
)
def test_due(schedule, moment, expected):
    assert schedules.due(schedule, moment) is expected


def test_startup():
    assert schedules.at_startup("@daily, @startup")
    assert not schedules.at_startup("@daily")


@pytest.mark.parametrize(
    "schedule", ["x", "60 * * * *", "* * 0 * *", "5-1 * * * *", "*/0 * * * *", "* * * *", "-1 * * * *"]
)
def test_what_cannot_be_read_is_never_due(schedule):
    assert not any(schedules.due(schedule, SUNDAY.replace(minute=minute)) for minute in range(60))


def test_what_cannot_be_read_is_not_accepted():
    for schedule in (
        "a b c d e",
        "0 0 0 * *",
        "*/0 * * * *",
        "0 22-4 * * *",
        "@daily, * * * *",
        "@daily," * 200 + "@daily",
    ):
        with pytest.raises(BadRequestError, match="Error parsing schedule"):
            check_config({"snapshots.schedule": schedule})
    for schedule in ("*/5 1-3 ? jan-mar mon,wed", "0 0 31 2 *", "@hourly, @daily, @weekly, @monthly, @startup"):
        check_config({"snapshots.schedule": schedule})
