"""What a client expects of instances, as guards of a change: all of it holds on every member, or nothing is changed.

Owns the questions; TogetherService puts them before its changes. Each `label` is what the client reads when it doesn't hold.
"""

from __future__ import annotations

from typing import Final

from incus_actors.model.transaction import Guard

#: What can be asked besides keys of the configuration.
_FIELDS: Final = {
    "description": "SELECT description FROM instances WHERE id = ?",
    "location": "SELECT n.name FROM instances i JOIN nodes n ON n.id = i.node_id WHERE i.id = ?",
}


def is_absent(project: str, name: str, label: str) -> Guard:
    """The project has no instance of this name."""
    there = "SELECT COUNT(*) FROM instances i JOIN projects p ON p.id = i.project_id WHERE p.name = ? AND i.name = ?"
    return Guard(there, (project, name), ((0,),), label)


def is_there(instance_id: int, project: str, name: str, label: str) -> Guard:
    """This very instance still has this name in this project."""
    there = "SELECT i.id FROM instances i JOIN projects p ON p.id = i.project_id WHERE p.name = ? AND i.name = ?"
    return Guard(there, (project, name), ((instance_id,),), label)


def runs(instance_id: int, label: str, *, running: bool) -> Guard:
    """It is to run, or not, as far as the database knows."""
    power = (
        "SELECT COUNT(*) FROM instances_config"
        " WHERE instance_id = ? AND key = 'volatile.last_state.power' AND value = 'RUNNING'"
    )
    return Guard(power, (instance_id,), ((int(running),),), label)


def has(instance_id: int, field: str, value: str | None, label: str) -> Guard:
    """Its description, location or key of its own configuration (with or without "config.") has this value; None or "": it has none."""
    if field in _FIELDS:
        return Guard(_FIELDS[field], (instance_id,), ((value or "",),), label)
    key = "SELECT value FROM instances_config WHERE instance_id = ? AND key = ?"
    return Guard(key, (instance_id, field.removeprefix("config.")), ((value,),) if value else (), label)
