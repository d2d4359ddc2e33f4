"""When something that is scheduled is due: cron expressions and Incus' aliases.

Owns what Incus adds to cron ("@daily, @weekly", "@startup", "?"); cronsim reads the expressions. Pure: the moment is a
parameter.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

from cronsim import CronSim, CronSimError

from incus_actors.model.config_values import SCHEDULE_CHARACTERS_MAX

ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@annually": "0 0 1 1 *",
    "@yearly": "0 0 1 1 *",
}
STARTUP: Final = "@startup"


def at_startup(schedule: str) -> bool:
    """Return whether it asks for something at the start of the server."""
    return STARTUP in [word.strip() for word in schedule.split(",")]


def due(schedule: str, moment: datetime) -> bool:
    """Return whether it is time in the minute of `moment`; a schedule that can't be read never is."""
    try:
        return any(_matches(expression, moment) for expression in _expressions(schedule))
    except ValueError:
        return False


def _expressions(schedule: str) -> list[str]:
    if len(schedule) > SCHEDULE_CHARACTERS_MAX:
        raise ValueError("Invalid schedule: too long")
    words = [word.strip() for word in schedule.split(",")]
    if words and all(word.startswith("@") for word in words):
        return [ALIASES[word] for word in words if word in ALIASES]
    return [schedule] if schedule.strip() else []


def _matches(expression: str, moment: datetime) -> bool:
    minute = moment.replace(second=0, microsecond=0)
    try:
        if len(expression.split()) != 5:  # cronsim would take one for seconds, too
            raise CronSimError("not five fields")
        return next(CronSim(expression.replace("?", "*"), minute - timedelta(minutes=1)), None) == minute
    except CronSimError:
        raise ValueError(f"Invalid schedule: {expression}") from None
