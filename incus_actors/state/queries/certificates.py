"""Reads of the trust store and of certificate tokens.

Owns the queries; services call them with a Database or a snapshot. Must never write.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from incus_actors.model.instances import ZERO_TIME
from incus_actors.state.database import atomic
from incus_actors.state.reader import Reader, grouped, json_object, moment

TYPES = {1: "client", 2: "server", 3: "metrics"}
TYPE_NUMBERS = {name: number for number, name in TYPES.items()}


class CertificateRow(Struct, frozen=True):
    """One trusted certificate; `projects` are names, sorted."""

    id: int
    fingerprint: str
    type: str
    name: str
    certificate: str
    restricted: bool
    description: str
    projects: tuple[str, ...]


class TokenRow(Struct, frozen=True):
    """One token of any kind. `secret` and what is in `metadata` never go into a log."""

    uuid: str
    kind: str
    name: str
    secret: str
    created_at: str
    expires_at: str | None
    member: str
    request: Mapping[str, Any]
    metadata: Mapping[str, Any]

    def __repr__(self) -> str:
        return f"TokenRow({self.uuid}, {self.kind}, {self.name!r})"


def open_to_limited(db: Reader, project: str) -> bool:
    """Return whether a caller who is limited to projects may use this one."""
    found = db.scalar(
        "SELECT 1 FROM certificates_projects cp JOIN certificates c ON c.id = cp.certificate_id"
        " JOIN projects p ON p.id = cp.project_id WHERE c.restricted AND p.name = ? LIMIT 1",
        (project,),
    )
    return found is not None


@atomic
def certificates(db: Reader, fingerprint_prefix: str = "") -> list[CertificateRow]:
    """Return the certificates whose fingerprint begins so, in order of id."""
    projects = grouped(
        db,
        "SELECT c.certificate_id, p.name FROM certificates_projects c JOIN projects p ON p.id = c.project_id"
        " ORDER BY p.name",
    )
    return [
        CertificateRow(
            id=row["id"],
            fingerprint=row["fingerprint"],
            type=TYPES.get(row["type"], "client"),
            name=row["name"],
            certificate=row["certificate"],
            restricted=bool(row["restricted"]),
            description=row["description"],
            projects=tuple(projects.get(row["id"], ())),
        )
        for row in db.query(
            "SELECT * FROM certificates WHERE substr(fingerprint, 1, ?) = ? ORDER BY id",
            (len(fingerprint_prefix), fingerprint_prefix),
        )
    ]


def may_use(db: Reader, project: str, fingerprint: str) -> bool:
    """Return whether a client's certificate is trusted with a project."""
    found = (row for row in certificates(db, fingerprint) if row.type == "client")
    return any(not row.restricted or project in row.projects for row in found)


def is_server(db: Reader, fingerprint: str, name: str) -> bool:
    """Return whether this is the certificate of a server with this name."""
    found = "SELECT COUNT(*) FROM certificates WHERE fingerprint = ? AND type = 2 AND name = ?"
    return bool(db.scalar(found, (fingerprint, name)))


def is_member(db: Reader, fingerprint: str, member_id: int) -> bool:
    """Return whether this is the certificate of a member, or of one that is joining."""
    found = "SELECT COUNT(*) FROM nodes n JOIN certificates c ON c.name = n.name AND c.type = 2 WHERE n.id = ? AND c.fingerprint = ?"
    return bool(db.scalar(found, (member_id, fingerprint)))


_TOKENS = (
    "SELECT t.uuid, t.kind, t.name, t.secret, t.created_at, t.expires_at, IFNULL(n.name, '') AS member, t.request,"
    " t.metadata FROM cluster_tokens t LEFT JOIN nodes n ON n.id = t.node_id"
)


@atomic
def tokens(db: Reader, kind: str | None = None) -> list[TokenRow]:
    """Return the tokens of one kind ("join", "certificate") or all, oldest first."""
    if kind is None:
        rows = db.query(f"{_TOKENS} ORDER BY t.id")
    else:
        rows = db.query(f"{_TOKENS} WHERE t.kind = ? ORDER BY t.id", (kind,))
    return [
        TokenRow(
            uuid=row["uuid"],
            kind=row["kind"],
            name=row["name"],
            secret=row["secret"],
            created_at=moment(row["created_at"]) or ZERO_TIME,
            expires_at=row["expires_at"],
            member=row["member"],
            request=json_object(row["request"]),
            metadata=json_object(row["metadata"]),
        )
        for row in rows
    ]
