"""Instances as clients see them: made of their rows and of what their member says they do now."""

from __future__ import annotations

from typing import Any, TypeVar

from incus_actors.actors.instances.states import Seen
from incus_actors.model.instances import (
    NEVER_USED,
    Instance,
    InstanceFull,
    InstancePatch,
    InstancePut,
)
from incus_actors.services.instances.snapshots import shown as shown_snapshot
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord

_STATUS_NAMES = {
    102: "Stopped",
    103: "Running",
    106: "Starting",
    107: "Stopping",
    109: "Freezing",
    110: "Frozen",
    112: "Error",
    113: "Ready",
}
Shape = TypeVar("Shape", bound=Instance)


def editable(record: InstanceRecord) -> dict[str, Any]:
    """Return what a PUT replaces, the same on every member."""
    return {
        "architecture": record.architecture,
        "config": record.config,
        "devices": record.devices,
        "ephemeral": record.ephemeral,
        "profiles": list(record.profiles),
        "stateful": record.stateful,
        "description": record.description,
    }


def patched(record: InstanceRecord, patch: InstancePatch) -> InstancePut:
    """Return what an instance becomes when single fields and keys change."""
    config = {**record.config, **(patch.config or {})}
    devices: dict[str, dict[str, str]] = {n: dict(d) for n, d in record.devices.items()}
    for device, options in (patch.devices or {}).items():
        devices[device] = {**devices.get(device, {}), **options}
    return InstancePut(
        architecture=patch.architecture if patch.architecture is not None else record.architecture,
        config={key: value for key, value in config.items() if value},
        devices=devices,
        ephemeral=patch.ephemeral if patch.ephemeral is not None else record.ephemeral,
        profiles=patch.profiles if patch.profiles is not None else list(record.profiles),
        stateful=patch.stateful if patch.stateful is not None else record.stateful,
        description=patch.description if patch.description is not None else record.description,
    )


def show(record: InstanceRecord, status_code: int, kind: type[Shape]) -> Shape:
    """Return an instance with the status of that code."""
    return kind(
        architecture=record.architecture,
        config=record.config,
        devices=record.devices,
        ephemeral=record.ephemeral,
        profiles=list(record.profiles),
        stateful=record.stateful,
        description=record.description,
        created_at=record.created_at,
        expanded_config=record.expanded_config,
        expanded_devices=record.expanded_devices,
        name=record.name,
        status=_STATUS_NAMES.get(status_code, "Error"),
        status_code=status_code,
        last_used_at=record.last_used_at or NEVER_USED,
        location=record.location,
        type=record.type,
        project=record.project,
    )


def recorded(record: InstanceRecord) -> Instance:
    """Return an instance as its rows have it, without asking its member what it does now."""
    running = not record.phase and record.config.get("volatile.last_state.power") == "RUNNING"
    return show(record, 103 if running else 102, Instance)


def show_in_list(
    record: InstanceRecord, seen: Seen | None, snapshots: list[InstanceSnapshotRow] | None, *, full: bool
) -> Instance:
    """Return an instance as a list has it; without `seen` its member did not answer, and its status is Error."""
    kind = InstanceFull if full else Instance
    if seen is None:
        return kind(name=record.name, location=record.location, type=record.type, project=record.project)
    code, state = seen
    shown = show(record, code, kind)
    if isinstance(shown, InstanceFull) and state is not None:
        shown.state = state
        shown.snapshots = [shown_snapshot(record, row) for row in snapshots] if snapshots else None
    return shown
