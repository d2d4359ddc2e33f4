"""Operations as one caller has them: which he sees, waits for and cancels.

Owns these rules for every front door. A tenant has the operations of his projects; tokens, which are rows, are for those who have all.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

from msgspec import Struct

from incus_actors.errors import ForbiddenError, NotFoundError
from incus_actors.gateway.operations import RUNNING, Operation, Operations, Scope
from incus_actors.model.caller import Caller
from incus_actors.security.tokens import equal

Rendered = dict[str, Any]

_TOKEN_LOOK_S: Final = 0.5


class VisibleOperations(Struct, frozen=True):
    """Whatever takes an id raises NotFoundError, or ForbiddenError for an operation of a project that is not the caller's."""

    operations: Operations
    caller: Caller

    async def all_of(self, project: str | None) -> list[Rendered]:
        """Return those of every member in a project, or (None) in all of his; none of a project that is closed to him."""
        if project is not None and not self.caller.may_use(project):
            return []
        scope = Scope(self.caller.projects if project is None else frozenset({project}), strict=self.caller.limited)
        found = [*([] if self.caller.limited else self.operations.token_objects()), *self.operations.local(scope)]
        return found if self.operations.elsewhere is None else found + await self.operations.elsewhere(scope)

    def local(self, operation_id: str) -> Operation:
        """Return one that this member runs."""
        operation = self.operations.get(operation_id)
        if operation is None:
            raise NotFoundError("Operation not found")
        if self.caller.projects is not None and operation.project not in self.caller.projects:
            raise ForbiddenError
        return operation

    def get(self, operation_id: str) -> Rendered:
        """Return one that this member runs, or a token."""
        token = None if self.caller.limited else self._token(operation_id)
        return token or self.local(operation_id).render()

    async def cancel(self, operation_id: str) -> None:
        """Cancel one, or revoke a token. Raises BadRequestError if it can't be."""
        if self._token(operation_id) is None:
            self.local(operation_id)
        elif self.caller.limited:
            raise ForbiddenError
        await self.operations.cancel(operation_id, by_administrator=self.caller.unlimited)

    async def wait(self, operation_id: str, timeout_s: float | None, secret: str = "") -> Rendered:
        """Return it when it has ended, or as it is after `timeout_s` (None: no limit). A stranger, another server that brings an image,
        needs the `secret` that it was told with the operation."""
        if not self.caller.trusted:
            operation = self._with_secret(operation_id, secret)
        elif not self.caller.limited and (token := self._token(operation_id)) is not None:
            return await self._until_gone(token, timeout_s)
        else:
            operation = self.local(operation_id)
        await operation.wait(timeout_s)
        return operation.render()

    async def has_token(self, project: str, secret: str) -> bool:
        """Return whether a token with this secret still runs in a project: here, or on a member that answers."""

        def is_among(found: list[Rendered]) -> bool:
            tokens = (one for one in found if one["class"] == "token" and one["status_code"] == RUNNING)
            return any(equal(one["metadata"]["secret"], secret) for one in tokens)

        scope, elsewhere = Scope(frozenset({project}), strict=True), self.operations.elsewhere
        return is_among(self.operations.local(scope)) or (elsewhere is not None and is_among(await elsewhere(scope)))

    def _token(self, operation_id: str) -> Rendered | None:
        return self.operations.rendered(operation_id) if self.operations.get(operation_id) is None else None

    def _with_secret(self, operation_id: str, given: str) -> Operation:
        operation = self.operations.get(operation_id)
        secret = "" if operation is None else str((operation.metadata or {}).get("secret") or "")
        if operation is None or not secret or not equal(secret, given):
            raise ForbiddenError
        return operation

    async def _until_gone(self, token: Rendered, timeout_s: float | None) -> Rendered:
        """A token ends by being used or revoked: then it isn't there any more."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while (current := self._token(token["id"])) is not None:
                    token = current
                    await asyncio.sleep(_TOKEN_LOOK_S)
        return token
