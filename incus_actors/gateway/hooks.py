"""Scripts that are asked before something happens: "place" (where shall this go?), "may" (may this happen?) and "gone" (a server is
gone: what first?).

Owns the hooks of scripts that are connected to this member, and asks those of others, which heartbeats tell of. A hook lives as long as its
connection. Must never wait longer than a hook's deadline, nor let one decide more than it was asked: without a usable answer everything is as
if it weren't there, or as it wished for that case.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from incus_actors.actors.runtime.actor import Actor, ChildSpec, Later
from incus_actors.actors.runtime.messages import remote_message
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.errors import ApiError, BadRequestError, ConflictError, ForbiddenError, NotFoundError

_log = logging.getLogger(__name__)

PATH: Final = "hooks"
PLACE: Final = "place"
MAY: Final = "may"
GONE: Final = "gone"
KINDS: Final = (PLACE, MAY, GONE)
DEADLINE_MAX_MS: Final = 10_000
HOOKS_MAX: Final = 32  #: of one member

#: Answers one question; raises ConnectionError when the script has gone.
Ask = Callable[[Any], Awaitable[Any]]


class Hook(msgspec.Struct, frozen=True, array_like=True):
    """What is known of one everywhere. `refuses`: without an answer in time the answer is no."""

    name: str
    kind: str
    deadline_ms: int
    refuses: bool = False


@remote_message("hooks.ask")
class AskHook(msgspec.Struct, frozen=True, array_like=True):
    """Ask a script that is connected to you. Answer: what it says."""

    name: str
    question: dict[str, Any]


@remote_message("hooks.drop")
class DropHook(msgspec.Struct, frozen=True, array_like=True):
    """Take this hook away."""

    name: str


class _Own(msgspec.Struct):
    hook: Hook
    ask: Ask
    drop: Callable[[], None]


class Hooks:
    """`elsewhere()` are the hooks of the other members that are online, by id."""

    def __init__(self, system: ActorSystem, elsewhere: Callable[[], Mapping[int, Sequence[Hook]]]) -> None:
        self._system = system
        self._elsewhere = elsewhere
        self._own: dict[str, _Own] = {}

    def spec(self) -> ChildSpec:
        """Return the actor that other members ask."""
        return ChildSpec(PATH, lambda: HooksActor(self))

    def own(self) -> tuple[Hook, ...]:
        """Return those of this member, for its heartbeat."""
        return tuple(own.hook for own in self._own.values())

    def add(self, hook: Hook, ask: Ask, drop: Callable[[], None]) -> None:
        """Ask this script from now on. Raises BadRequestError, ConflictError (the name is taken)."""
        if hook.kind not in KINDS or not hook.name or "/" in hook.name:
            raise BadRequestError(f"A hook has a name and is one of {', '.join(KINDS)}")
        if not 0 < hook.deadline_ms <= DEADLINE_MAX_MS:
            raise BadRequestError(f"The deadline of a hook is at most {DEADLINE_MAX_MS // 1000} seconds")
        if any(hook.name == other.name for _, other in self.all()) or len(self._own) >= HOOKS_MAX:
            raise ConflictError(f'Hook "{hook.name}" exists already, or there are too many')
        self._own[hook.name] = _Own(hook, ask, drop)
        _log.info("a script answers %s now: %s", hook.kind, hook.name)

    def remove(self, name: str) -> None:
        """Its script has gone."""
        if self._own.pop(name, None) is not None:
            _log.info("hook %s is gone", name)

    def all(self) -> list[tuple[int, Hook]]:
        """Return every hook with the member that its script is connected to, 0 for this one."""
        others = [(member, hook) for member, hooks in self._elsewhere().items() for hook in hooks]
        return [*((0, own.hook) for own in self._own.values()), *others]

    def has(self, kind: str) -> bool:
        """Return whether anybody answers such questions."""
        return any(hook.kind == kind for _, hook in self.all())

    async def drop(self, name: str) -> None:
        """Take a hook away, wherever its script is. Raises NotFoundError."""
        found = next(((member, hook) for member, hook in self.all() if hook.name == name), None)
        if found is None:
            raise NotFoundError("Hook not found")
        if found[0]:
            await self._system.ref(PATH, found[0]).ask(DropHook(name), deadline_s=5)
        else:
            self._own[name].drop()

    async def answer(self, name: str, question: Any) -> Any:
        """Return what a script of this member says; None if it has gone."""
        own = self._own.get(name)
        try:
            return None if own is None else await own.ask(question)
        except ConnectionError:
            return None

    async def _ask(self, kind: str, question: dict[str, Any]) -> list[tuple[Hook, Any]]:
        """Return all answers, None for those that didn't come in time."""

        async def one(member: int, hook: Hook) -> tuple[Hook, Any]:
            limit_s = hook.deadline_ms / 1000
            try:
                if member:
                    asked = self._system.ref(PATH, member).ask(AskHook(hook.name, question), deadline_s=limit_s)
                    return hook, await asked
                async with asyncio.timeout(limit_s):
                    return hook, await self.answer(hook.name, question)
            except (TimeoutError, ApiError) as problem:
                _log.warning("hook %s hasn't answered: %s", hook.name, problem or "no time left")
                return hook, None

        return await asyncio.gather(*(one(member, hook) for member, hook in self.all() if hook.kind == kind))

    async def place(self, question: dict[str, Any], candidates: Sequence[str]) -> str | None:
        """Return the member that a script wants, if it is one of the candidates."""
        answers = await self._ask(PLACE, {**question, "candidates": list(candidates)})
        return next((answer for _, answer in answers if answer in candidates), None)

    async def first(self, member: str, instances: list[str]) -> list[str]:
        """Return which instances ("project/name") of a member that is gone shall run elsewhere first, as scripts say."""
        answers = await self._ask(GONE, {"member": member, "instances": instances})
        return [name for _, answer in answers if isinstance(answer, list) for name in answer if isinstance(name, str)]

    async def check(self, question: dict[str, Any]) -> None:
        """Raise ForbiddenError with a script's words if one objects."""
        for hook, answer in await self._ask(MAY, question):
            if answer is None and hook.refuses:
                raise ForbiddenError(f'Not decided: "{hook.name}" doesn\'t answer')
            if answer is False or isinstance(answer, str):
                raise ForbiddenError(answer or f'"{hook.name}" objects')


class HooksActor(Actor):
    """Lets other members ask the scripts of this one."""

    serves_many = True

    def __init__(self, hooks: Hooks) -> None:
        self._hooks = hooks

    async def receive(self, message: object) -> object:
        """Ask, or take a hook away."""
        match message:
            case AskHook(name, question):
                return Later(self._hooks.answer(name, question))
            case DropHook(name):
                await self._hooks.drop(name)
                return None
            case _:
                return self.unhandled(message)
