"""Transactions about images: rows, aliases, and which member has the file.

Owns the statements and their guards (docs/design.md D2); called by the image service and the image actor. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.model.transaction import Guard, Statement, Transaction
from incus_actors.state.transactions.rows import inserts, new_id

TOPICS = ("images",)


class NewImage(Struct, frozen=True):
    """What goes into the rows of an image that this member has. Times RFC 3339 or None."""

    fingerprint: str
    filename: str
    size_bytes: int
    public: bool
    architecture: int
    created_at: str | None
    expires_at: str | None
    uploaded_at: str
    project_id: int
    properties: Mapping[str, str]
    profile_ids: Sequence[int]
    node_id: int
    cached: bool = False
    auto_update: bool = False
    aliases: Sequence[tuple[str, str]] = ()  #: name and description
    source: NewSource | None = None
    type: str = "container"


class NewSource(Struct, frozen=True):
    """Where newer versions come from. `protocol`: Incus' number. `confined`: it was named by somebody who may have public addresses
    asked only."""

    server: str
    protocol: int
    certificate: str
    alias: str
    confined: bool = False


#: A row of images_source with this protocol is no source: its alias says who has named the one behind it.
NAMED_BY = -1
LIMITED, UNLIMITED = "limited", "unlimited"


_PROPERTIES = "images_properties (image_id, type, key, value)"
_IMAGE = "(SELECT id FROM images WHERE project_id = ? AND fingerprint = ?)"


def create(new: NewImage, *, replaces: int = 0) -> Transaction:
    """Return the rows; of an image that it `replaces` (row id) it takes the aliases over, and that one goes.

    A second one is the error "UNIQUE constraint failed: images.project_id, images.fingerprint". Conflict "alias".
    """
    image = _IMAGE
    key = (new.project_id, new.fingerprint)
    statements = [
        Statement(
            "INSERT INTO images (id, fingerprint, filename, size, public, architecture, creation_date, expiry_date,"
            f" upload_date, project_id, type, cached, auto_update) VALUES ({new_id('images')}, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) RETURNING id",
            (
                new.fingerprint,
                new.filename,
                new.size_bytes,
                int(new.public),
                new.architecture,
                new.created_at,
                new.expires_at,
                new.uploaded_at,
                new.project_id,
                int(new.type == "virtual-machine"),
                int(new.cached),
                int(new.auto_update),
            ),
        ),
        *inserts(_PROPERTIES, image, key, [(0, k, v) for k, v in sorted(new.properties.items())]),
        *(
            Statement(f"INSERT INTO images_profiles (image_id, profile_id) VALUES ({image}, ?)", (*key, profile_id))
            for profile_id in new.profile_ids
        ),
        Statement(f"INSERT INTO images_nodes (image_id, node_id) VALUES ({image}, ?)", (*key, new.node_id)),
        *_named(new),
        *_followed(new),
    ]
    statements += _succeeded(new, replaces)
    return Transaction(tuple(statements), _names_free(new), TOPICS)


def _succeeded(new: NewImage, replaces: int) -> list[Statement]:
    if not replaces:
        return []
    names = f"UPDATE images_aliases SET image_id = {_IMAGE} WHERE image_id = ?"
    return [
        Statement(names, (new.project_id, new.fingerprint, replaces)),
        Statement("DELETE FROM images WHERE id = ?", (replaces,)),
    ]


def adopt(image_id: int, new: NewImage, *, replaces: int = 0) -> Transaction:
    """Return the change of an image that is there already into one that somebody asked for: more names, no mere cache any
    more. Conflicts "alias", "gone"."""
    statements = [*_named(new)]
    if not new.cached:
        change = "UPDATE images SET cached = 0, auto_update = ?, public = MAX(public, ?) WHERE id = ?"
        statements.append(Statement(change, (int(new.auto_update), int(new.public), image_id)))
        statements.append(Statement("DELETE FROM images_source WHERE image_id = ?", (image_id,)))
        statements.extend(_followed(new))
    statements += _succeeded(new, replaces)
    place = "INSERT INTO images_nodes (image_id, node_id) VALUES (?, ?) ON CONFLICT (image_id, node_id) DO NOTHING"
    statements.append(Statement(place, (image_id, new.node_id)))
    return Transaction(tuple(statements), (*_names_free(new), _image_exists(image_id)), TOPICS)


def amend(
    image_id: int,
    expires_at: str | None,
    properties: Mapping[str, str],
    profile_ids: Sequence[int] | None,
) -> Transaction:
    """Return the change of what is not None, and of these properties. Conflict "gone"."""
    change = "UPDATE images SET expiry_date = IFNULL(?, expiry_date) WHERE id = ?"
    unset = "DELETE FROM images_properties WHERE image_id = ? AND key = ?"
    statements = [
        Statement(change, (expires_at, image_id)),
        *(Statement(unset, (image_id, key)) for key in sorted(properties)),
        *inserts(_PROPERTIES, "?", (image_id,), [(0, k, v) for k, v in sorted(properties.items())]),
    ]
    if profile_ids is not None:
        statements.append(Statement("DELETE FROM images_profiles WHERE image_id = ?", (image_id,)))
        statements += inserts(
            "images_profiles (image_id, profile_id)", "?", (image_id,), [(one,) for one in profile_ids]
        )
    return Transaction(tuple(statements), (_image_exists(image_id),), TOPICS)


def set_filename(image_id: int, filename: str, *, counted: bool) -> Transaction:
    """Return that change. `counted`: the database has `projects_usage`, whose triggers see a file name only come and go (m0006_usage.py)."""
    count = Statement(
        "UPDATE projects_usage SET bytes = bytes + length(CAST(? AS BLOB))"
        " - (SELECT length(CAST(filename AS BLOB)) FROM images WHERE id = ?)"
        " WHERE project_id = (SELECT project_id FROM images WHERE id = ?)",
        (filename, image_id, image_id),
    )
    change = Statement("UPDATE images SET filename = ? WHERE id = ?", (filename, image_id))
    return Transaction((count, change) if counted else (change,), (), TOPICS)


def _named(new: NewImage) -> list[Statement]:
    return [
        Statement(
            f"INSERT INTO images_aliases (name, image_id, description, project_id) VALUES (?, {_IMAGE}, ?, ?)",
            (name, new.project_id, new.fingerprint, description, new.project_id),
        )
        for name, description in new.aliases
    ]


def _names_free(new: NewImage) -> tuple[Guard, ...]:
    return tuple(replace(_alias_free(name, new.project_id), label="alias") for name, _ in new.aliases)


def _followed(new: NewImage) -> list[Statement]:
    if new.source is None:
        return []
    source = new.source
    who = ("", NAMED_BY, "", LIMITED if source.confined else UNLIMITED)
    insert = f"INSERT INTO images_source (image_id, server, protocol, certificate, alias) VALUES ({_IMAGE}, ?, ?, ?, ?)"
    return [
        Statement(insert, (new.project_id, new.fingerprint, *row))  # the last row is the source to older releases
        for row in (who, (source.server, source.protocol, source.certificate, source.alias))
    ]


def add_location(fingerprint: str, node_id: int) -> Transaction:
    """Return the note that `node_id` has the file now. Conflict "gone": the image was deleted meanwhile."""
    return Transaction(
        (
            Statement(
                "INSERT INTO images_nodes (image_id, node_id) SELECT id, ? FROM images WHERE fingerprint = ?"
                " ORDER BY id ON CONFLICT (image_id, node_id) DO NOTHING",
                (node_id, fingerprint),
            ),
        ),
        (Guard("SELECT EXISTS (SELECT 1 FROM images WHERE fingerprint = ?)", (fingerprint,), ((1,),), "gone"),),
        TOPICS,
    )


def remove_location(fingerprint: str, node_id: int) -> Transaction:
    """Return the note that `node_id` doesn't have the file (any more)."""
    return Transaction(
        (
            Statement(
                "DELETE FROM images_nodes WHERE node_id = ? AND image_id IN (SELECT id FROM images WHERE fingerprint = ?)",
                (node_id, fingerprint),
            ),
        ),
        (),
        TOPICS,
    )


class ImageChange(Struct, frozen=True):
    """The whole writable part."""

    auto_update: bool
    public: bool
    expires_at: str | None
    properties: Mapping[str, str]
    profile_ids: Sequence[int]


def update(image_id: int, change: ImageChange, *guards: Guard) -> Transaction:
    """Return the replacement of what a user may change. Conflicts: "gone", those of `guards`."""
    return Transaction(
        (
            Statement(
                "UPDATE images SET auto_update = ?, public = ?, expiry_date = ? WHERE id = ?",
                (int(change.auto_update), int(change.public), change.expires_at, image_id),
            ),
            Statement("DELETE FROM images_properties WHERE image_id = ?", (image_id,)),
            Statement("DELETE FROM images_profiles WHERE image_id = ?", (image_id,)),
            *inserts(_PROPERTIES, "?", (image_id,), [(0, k, v) for k, v in sorted(change.properties.items())]),
            *(
                Statement("INSERT INTO images_profiles (image_id, profile_id) VALUES (?, ?)", (image_id, profile_id))
                for profile_id in change.profile_ids
            ),
        ),
        (_image_exists(image_id), *guards),
        TOPICS,
    )


def _image_exists(image_id: int) -> Guard:
    return Guard("SELECT COUNT(*) FROM images WHERE id = ?", (image_id,), ((1,),), "gone")


def touch(image_id: int, used_at: str) -> Transaction:
    """Return the note of the last use."""
    return Transaction(
        (Statement("UPDATE images SET last_use_date = ? WHERE id = ?", (used_at, image_id)),), (), TOPICS
    )


def delete(image_id: int, *, unused_since: str | None = None) -> Transaction:
    """Return the removal of an image, its aliases and places; with `unused_since` only if it was not used since then.
    Conflicts "gone", "used"."""
    guards = [_image_exists(image_id)]
    if unused_since is not None:
        sql = "SELECT COUNT(*) FROM images WHERE id = ? AND IFNULL(last_use_date, ?) = ?"
        guards.append(Guard(sql, (image_id, unused_since, unused_since), ((1,),), "used"))
    return Transaction((Statement("DELETE FROM images WHERE id = ?", (image_id,)),), tuple(guards), TOPICS)


# --- aliases ------------------------------------------------------------------------------------------------


def create_alias(name: str, description: str, image_id: int, project_id: int) -> Transaction:
    """Return a new alias. Conflicts: "exists", "gone"."""
    return Transaction(
        (
            Statement(
                "INSERT INTO images_aliases (name, image_id, description, project_id) VALUES (?, ?, ?, ?)",
                (name, image_id, description, project_id),
            ),
        ),
        (_alias_free(name, project_id), _image_exists(image_id)),
        TOPICS,
    )


def _alias_free(name: str, project_id: int) -> Guard:
    sql = "SELECT COUNT(*) FROM images_aliases WHERE name = ? AND project_id = ?"
    return Guard(sql, (name, project_id), ((0,),), "exists")


def update_alias(
    alias_id: int, name: str, project_id: int, description: str, image_id: int, *guards: Guard
) -> Transaction:
    """Return the change of an alias. Conflicts: "gone" (alias or image), those of `guards`."""
    return Transaction(
        (
            Statement(
                "UPDATE images_aliases SET description = ?, image_id = ? WHERE id = ?",
                (description, image_id, alias_id),
            ),
        ),
        (_alias_has(alias_id, name, project_id), _image_exists(image_id), *guards),
        TOPICS,
    )


def _alias_has(alias_id: int, name: str, project_id: int) -> Guard:
    """Its id alone won't do: once it is deleted, the next alias of any project gets that."""
    sql = "SELECT COUNT(*) FROM images_aliases WHERE id = ? AND name = ? AND project_id = ?"
    return Guard(sql, (alias_id, name, project_id), ((1,),), "gone")


def rename_alias(alias_id: int, old: str, name: str, project_id: int) -> Transaction:
    """Return the rename of an alias. Conflicts: "exists", "gone"."""
    return Transaction(
        (Statement("UPDATE images_aliases SET name = ? WHERE id = ?", (name, alias_id)),),
        (_alias_has(alias_id, old, project_id), _alias_free(name, project_id)),
        TOPICS,
    )


def delete_alias(alias_id: int, name: str, project_id: int) -> Transaction:
    """Return the removal of an alias. Conflict "gone"."""
    return Transaction(
        (Statement("DELETE FROM images_aliases WHERE id = ?", (alias_id,)),),
        (_alias_has(alias_id, name, project_id),),
        TOPICS,
    )
