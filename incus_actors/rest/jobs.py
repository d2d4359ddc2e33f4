"""The answer to a request whose work goes on: 202 with an operation.

Owns the way from services.jobs to operations. Called by handlers with what a service has decided on.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web

from incus_actors import lazy
from incus_actors.errors import MemberError
from incus_actors.gateway.operations import FAILURE, SUCCESS, Operation, OperationReport, Run
from incus_actors.model.caller import Caller
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import accepted, project_of
from incus_actors.services.jobs import Job, Task, Token, Transfer

with lazy.imports():
    from incus_actors.gateway.terminals import execute, show
    from incus_actors.services.instances.access import Console
    from incus_actors.services.instances.exec import Command

SHOWN_AFTER_S = 10.0


def begin(
    request: web.Request,
    work: Job | Task | Token | Transfer | Command | Console | web.StreamResponse,
    *,
    of_server: bool = False,
) -> web.StreamResponse:
    """Return 202 with the operation that does `work`; what another member has answered is the answer. `of_server`: it belongs to no
    project, and is shown in each."""
    if isinstance(work, web.StreamResponse):
        return work
    return accepted(start(request, work, None if of_server else project_of(request)))


def start(
    request: web.Request,
    work: Job | Task | Token | Transfer | Command | Console,
    project: str | None,
    *,
    token: Operation | None = None,
) -> Operation:
    """Return the operation that does `work`. `token`: the request came with its secret, so that the work is for whoever made that."""
    requestor = caller(request) if token is None or token.caller is None else token.caller
    operation = _started(request, work, project, requestor)
    is_open = isinstance(work, Transfer) or (isinstance(work, Job) and work.open_to_others)
    operation.open_to_others = token is not None or is_open
    return operation


@asynccontextmanager
async def shown_when_long(request: web.Request, description: str) -> AsyncIterator[None]:
    """Let a block in which a tenant says how fast bytes come or go be an operation once it has taken long, so that it can be seen and cancelled.
    Incus has none for that, so short ones have none here. Raises MemberError when it is cancelled."""
    requestor, loop = caller(request), asyncio.get_running_loop()
    if not (requestor.trusted and requestor.limited):
        yield
        return
    project, limit, shown = project_of(request), asyncio.timeout(None), list[Operation]()

    async def cancel(_operation: Operation) -> None:
        limit.reschedule(loop.time())

    def appear() -> None:
        operations = gateway(request).operations
        shown.append(
            operations.create(
                kind="task", description=description, project=project, run=None, on_cancel=cancel, caller=requestor
            )
        )

    timer, end = loop.call_later(SHOWN_AFTER_S, appear), (FAILURE, "It has broken off")
    try:
        async with limit:
            yield
        end = SUCCESS, ""
    except TimeoutError:
        if not limit.expired():
            raise
        raise MemberError("Operation cancelled") from None
    finally:
        timer.cancel()
        for operation in shown:
            operation.finish(*end)


def _started(
    request: web.Request,
    work: Job | Task | Token | Transfer | Command | Console,
    project: str | None,
    requestor: Caller,
) -> Operation:
    operations = gateway(request).operations
    if isinstance(work, Transfer):
        return gateway(request).migrations.begin(work, project=project, caller=requestor)
    if not isinstance(work, Job | Task | Token):
        if isinstance(work, Command):
            return execute(operations, work, project=project, caller=requestor)
        return show(operations, work, project=project, caller=requestor)
    if isinstance(work, Token):
        valid_s = work.valid_s
        return operations.create(
            kind="token",
            description=work.description,
            project=project,
            resources=work.resources,
            metadata=work.metadata,
            run=lambda _operation: asyncio.sleep(valid_s),
            may_cancel=True,
            caller=requestor,
        )
    return operations.create(
        kind="task",
        description=work.description,
        project=project,
        resources=work.resources,
        metadata=work.metadata if isinstance(work, Task) else None,
        run=work.run if isinstance(work, Task) else _reporting(work),
        may_cancel=isinstance(work, Job) and work.may_cancel,
        caller=requestor,
    )


def _reporting(job: Job) -> Run:
    async def run(operation: Operation) -> None:
        if told := await job.run(OperationReport(operation)):
            operation.update(told)

    return run
