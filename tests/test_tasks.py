from __future__ import annotations

import asyncio
import logging
import socket

import pytest

from incus_actors import tasks


async def test_result_and_name() -> None:
    async def work() -> int:
        assert "adding" in tasks.running()
        return 3

    assert await tasks.spawn(work(), name="adding") == 3
    await asyncio.sleep(0)
    assert "adding" not in tasks.running()


async def test_a_failure_that_nobody_awaits_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        raise ValueError("out of cheese")

    task = tasks.spawn(fail(), name="failing")
    with caplog.at_level(logging.ERROR):
        await asyncio.wait({task})
        await asyncio.sleep(0)
    assert "failing" in caplog.text
    assert "out of cheese" in caplog.text


async def test_cancellation_is_no_failure(caplog: pytest.LogCaptureFixture) -> None:
    task = tasks.spawn(asyncio.sleep(100), name="sleeper")
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait({task})
    await asyncio.sleep(0)
    assert caplog.text == ""
    assert "sleeper" not in tasks.running()


async def test_a_task_is_held_without_a_reference() -> None:
    import gc

    done = asyncio.Event()

    async def work() -> None:
        await asyncio.sleep(0.01)
        done.set()

    tasks.spawn(work(), name="held")
    gc.collect()
    await asyncio.wait_for(done.wait(), 60)


async def test_what_is_gathered_in_turns_lets_others_in_between() -> None:
    order: list[str] = []

    async def work(number: int) -> int:
        order.append("work")
        asyncio.get_running_loop().call_soon(order.append, "other")
        return number

    assert await tasks.gather_in_turns(work(number) for number in range(3)) == [0, 1, 2]
    assert order[:5] == ["work", "other", "work", "other", "work"]


async def test_a_connection_that_breaks_when_writing_goes_on_is_no_error(caplog: pytest.LogCaptureFixture) -> None:
    loop, (ours, theirs) = asyncio.get_running_loop(), socket.socketpair()
    loop.set_exception_handler(tasks.report_error)
    lost = asyncio.Event()

    class Writer(asyncio.Protocol):
        def resume_writing(self) -> None:  # as the protocol of TLS, it writes at once
            loop.remove_reader(theirs.fileno())
            theirs.close()
            transport.write(b"more")

        def connection_lost(self, _error: Exception | None) -> None:
            lost.set()

    transport, _ = await loop.create_connection(Writer, sock=ours)
    transport.set_write_buffer_limits(0)
    transport.write(bytes(1 << 20))
    loop.add_reader(theirs.fileno(), theirs.recv, 1 << 20)
    await lost.wait()
    loop.call_soon(lambda: None.close())  # any other mistake is told
    await asyncio.sleep(0)
    assert [record.levelname for record in caplog.records if record.levelno > logging.INFO] == ["ERROR"]
    assert "<lambda>" in caplog.text
