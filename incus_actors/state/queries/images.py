"""Reads about images: whole objects, prefixes of fingerprints, aliases, and who has the files.

Owns the SQL; used by services and actors. Images of a project without `features.images` are those of "default".
"""

from __future__ import annotations

import sqlite3

from msgspec import Struct

from incus_actors.errors import BadRequestError
from incus_actors.model import config_keys
from incus_actors.model.architectures import name_of
from incus_actors.model.images import Image, ImageAlias, ImageAliasName, ImageUpdateSource
from incus_actors.model.instances import ZERO_TIME
from incus_actors.model.transaction import Value
from incus_actors.state.database import atomic
from incus_actors.state.queries.projects import owner_id
from incus_actors.state.reader import Reader, grouped, moment
from incus_actors.state.transactions.images import LIMITED, NAMED_BY

_TYPES = {0: "container", 1: "virtual-machine"}
PROTOCOLS = {0: "incus", 1: "direct", 2: "simplestreams"}  #: as a real Incus stores them


class ImageRecord(Struct, frozen=True):
    """An image and its row ids. `image.project` is the project that it is kept in. `is_source_confined`: whether who named its source
    may have public addresses asked only; None if an older release has not noted that."""

    id: int
    project_id: int
    image: Image
    is_source_confined: bool | None = None


@atomic
def find(db: Reader, project: str, fingerprint: str) -> ImageRecord | None:
    """Return the image whose fingerprint begins with `fingerprint`, or None.

    Raises BadRequestError when more than one does.
    """
    project_id = owner_id(db, project, "images")
    if not fingerprint.isalnum():
        return None
    rows = db.query(
        "SELECT id FROM images WHERE project_id = ? AND substr(fingerprint, 1, ?) = ? ORDER BY id LIMIT 2",
        (project_id, len(fingerprint), fingerprint.lower()),
    )
    if len(rows) > 1:
        raise BadRequestError("More than one image matches")
    records = _load(db, "i.id = ?", (rows[0][0],)) if rows else []
    return records[0] if records else None


@atomic
def all_of(db: Reader, project: str | None) -> list[ImageRecord]:
    """Return the images that a project uses (None: of all projects), newest last."""
    if project is None:
        return _load(db, "1", ())
    return _load(db, "i.project_id = ?", (owner_id(db, project, "images"),))


@atomic
def own_of(db: Reader, project: str) -> list[ImageRecord]:
    """Return the images that a project uses, newest last, but for cached ones, whose properties others' servers have made up."""
    return _load(db, "i.project_id = ? AND NOT i.cached", (owner_id(db, project, "images"),))


def by_id(db: Reader, image_id: int) -> ImageRecord | None:
    """Return an image of whatever project, or None."""
    return next(iter(_load(db, "i.id = ?", (image_id,))), None)


def kept_up(db: Reader) -> list[ImageRecord]:
    """Return the images of all projects that time changes, newest last: cached or updated ones. They lack properties and aliases, of which
    tenants and others' servers may have written very many."""
    return _load(db, "(i.cached OR i.auto_update)", (), whole=False)


@atomic
def _load(db: Reader, where: str, params: tuple[Value, ...], *, whole: bool = True) -> list[ImageRecord]:
    rows = db.query(
        "SELECT i.*, p.name AS project FROM images i JOIN projects p ON p.id = i.project_id"
        f" WHERE {where} ORDER BY i.id",
        params,
    )
    if not rows:
        return []
    scope = f"IN (SELECT i.id FROM images i WHERE {where})"
    properties: dict[int, dict[str, str]] = {}
    keys = f"SELECT image_id, key, value FROM images_properties WHERE image_id {scope} ORDER BY key"
    for owner, key, value in db.query(keys, params) if whole else ():
        properties.setdefault(owner, {})[key] = value or ""
    aliases: dict[int, list[ImageAliasName]] = {}
    names = f"SELECT image_id, name, description FROM images_aliases WHERE image_id {scope} ORDER BY id"
    for owner, name, description in db.query(names, params) if whole else ():
        aliases.setdefault(owner, []).append(ImageAliasName(name=name, description=description))
    profiles = grouped(
        db,
        f"SELECT ip.image_id, p.name FROM images_profiles ip JOIN profiles p ON p.id = ip.profile_id"
        f" WHERE ip.image_id {scope} ORDER BY p.name",
        params,
    )
    sources: dict[int, ImageUpdateSource] = {}
    confined: dict[int, bool] = {}
    for row in db.query(f"SELECT * FROM images_source WHERE image_id {scope} ORDER BY id", params):
        if row["protocol"] == NAMED_BY:
            confined[row["image_id"]] = row["alias"] == LIMITED
            continue
        sources[row["image_id"]] = ImageUpdateSource(
            alias=row["alias"],
            certificate=row["certificate"],
            protocol=PROTOCOLS.get(row["protocol"], ""),
            server=row["server"],
        )
    locations = grouped(
        db,
        f"SELECT n.image_id, m.name FROM images_nodes n JOIN nodes m ON m.id = n.node_id WHERE n.image_id {scope}"
        " ORDER BY m.name",
        params,
    )
    records = []
    for row in rows:
        image = _image(row, properties.get(row["id"], {}), aliases.get(row["id"], []), profiles.get(row["id"], []))
        if row["id"] in sources:
            image.update_source = sources[row["id"]]
        image.locations = locations.get(row["id"], [])
        records.append(ImageRecord(row["id"], row["project_id"], image, confined.get(row["id"])))
    return records


def _image(row: sqlite3.Row, properties: dict[str, str], aliases: list[ImageAliasName], profiles: list[str]) -> Image:
    return Image(
        auto_update=bool(row["auto_update"]),
        properties=properties,
        public=bool(row["public"]),
        expires_at=moment(row["expiry_date"]) or ZERO_TIME,
        profiles=profiles,
        aliases=aliases,
        architecture=name_of(row["architecture"]),
        cached=bool(row["cached"]),
        filename=row["filename"],
        fingerprint=row["fingerprint"],
        size=row["size"],
        type=_TYPES.get(row["type"], "unknown"),
        created_at=moment(row["creation_date"]) or ZERO_TIME,
        last_used_at=moment(row["last_use_date"]) or ZERO_TIME,
        uploaded_at=moment(row["upload_date"]) or ZERO_TIME,
        project=row["project"],
    )


# --- aliases ------------------------------------------------------------------------------------------------


class AliasRecord(Struct, frozen=True):
    """An alias and its row ids."""

    id: int
    project_id: int
    alias: ImageAlias
    public: bool  #: whether its image is


@atomic
def aliases(db: Reader, project: str) -> list[AliasRecord]:
    """Return the aliases that a project uses, by name."""
    return _aliases(db, "a.project_id = ?", (owner_id(db, project, "images"),))


@atomic
def alias(db: Reader, project: str, name: str) -> AliasRecord | None:
    """Return one alias, or None."""
    found = _aliases(db, "a.project_id = ? AND a.name = ?", (owner_id(db, project, "images"), name))
    return found[0] if found else None


def _aliases(db: Reader, where: str, params: tuple[Value, ...]) -> list[AliasRecord]:
    return [
        AliasRecord(
            row["id"],
            row["project_id"],
            ImageAlias(
                description=row["description"],
                target=row["fingerprint"],
                name=row["name"],
                type=_TYPES.get(row["type"], "unknown"),
            ),
            bool(row["public"]),
        )
        for row in db.query(
            "SELECT a.id, a.project_id, a.name, a.description, i.fingerprint, i.type, i.public FROM images_aliases a"
            f" JOIN images i ON i.id = a.image_id WHERE {where} ORDER BY a.name",
            params,
        )
    ]


# --- files --------------------------------------------------------------------------------------------------


def holders(db: Reader, fingerprint: str) -> list[int]:
    """Return the ids of the members that have the file of an image."""
    rows = db.query(
        "SELECT DISTINCT n.node_id FROM images_nodes n JOIN images i ON i.id = n.image_id WHERE i.fingerprint = ?"
        " ORDER BY n.node_id",
        (fingerprint,),
    )
    return [row[0] for row in rows]


def all_holders(db: Reader) -> dict[str, list[int]]:
    """Return which members have the file of each image, newest image first."""
    found: dict[str, list[int]] = {}
    for fingerprint, node_id in db.query(
        "SELECT i.fingerprint, n.node_id FROM images i LEFT JOIN images_nodes n ON n.image_id = i.id"
        " GROUP BY i.fingerprint, n.node_id ORDER BY MAX(i.id) DESC, n.node_id"
    ):
        holders = found.setdefault(fingerprint, [])
        if node_id is not None:
            holders.append(node_id)
    return found


def known_fingerprints(db: Reader) -> frozenset[str]:
    """Return the fingerprints of every image of every project."""
    return frozenset(row[0] for row in db.query("SELECT DISTINCT fingerprint FROM images ORDER BY fingerprint"))


def bytes_of(db: Reader, project_id: int, *, without: int = 0) -> int:
    """Return how large the files of a project's own images are together, `without` the one of that id."""
    sql = "SELECT TOTAL(MAX(size, 0)) FROM images WHERE project_id = ? AND id != ?"
    return int(db.query(sql, (project_id, without))[0][0])


@atomic
def brought_by(db: Reader, project: str) -> list[str]:
    """Return the fingerprints of the images that a project can have brought, the one that was used last first: its own, or the cached
    ones among those that it shares."""
    sql = (
        "SELECT i.fingerprint FROM images i JOIN projects p ON p.id = i.project_id WHERE p.id = ? AND (p.name = ? OR i.cached)"
        " ORDER BY i.last_use_date DESC, i.id DESC"
    )
    return [row[0] for row in db.query(sql, (owner_id(db, project, "images"), project))]


def fingerprints_on(db: Reader, node_id: int) -> frozenset[str]:
    """Return the fingerprints that a member is said to have."""
    rows = db.query(
        "SELECT DISTINCT i.fingerprint FROM images_nodes n JOIN images i ON i.id = n.image_id WHERE n.node_id = ?"
        " ORDER BY i.fingerprint",
        (node_id,),
    )
    return frozenset(row[0] for row in rows)


@atomic
def cached_from(db: Reader, project: str, server: str, alias: str) -> ImageRecord | None:
    """Return the newest image of a project that came from that name of a server, or None."""
    where = "i.project_id = ? AND i.id IN (SELECT image_id FROM images_source WHERE server = ? AND alias = ?)"
    found = _load(db, where, (owner_id(db, project, "images"), server, alias))
    return found[-1] if found else None


@atomic
def setting(db: Reader, project: str, key: str) -> str:
    """Return an `images.*` key: the project's own value, else the server's, else its default."""
    own = db.scalar(
        "SELECT c.value FROM projects_config c JOIN projects p ON p.id = c.project_id WHERE p.name = ? AND c.key = ?",
        (project, key),
    )
    value = own or db.scalar("SELECT value FROM config WHERE key = ?", (key,))
    return str(value) if value else config_keys.server_value({}, key)


def minimal_replica(db: Reader) -> int:
    """Return cluster.images_minimal_replica (default 3; -1 means everywhere)."""
    value = db.scalar("SELECT value FROM config WHERE key = 'cluster.images_minimal_replica'")
    try:
        return int(value) if value else 3
    except ValueError:
        return 3
