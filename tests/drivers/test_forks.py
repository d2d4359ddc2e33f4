from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

from actor_kit import until

from incus_actors.drivers import helpers
from incus_actors.drivers.forks import Forks
from incus_actors.drivers.helpers import conversation

#: What is loaded before the fork is there for each: this says so, and goes on until nobody listens.
FORKING = f"""
import sys
sys.path.insert(0, {str(Path(helpers.__file__).parent)!r})
import os, lxc_helper
control = lxc_helper.forked(int(sys.argv[1]))
os.write(1, b"out")
lxc_helper.send(control, parent=str(os.getppid()), leads=str(os.getsid(0) == os.getpid()))
lxc_helper.receive(control)
"""


async def test_one_helper_forks_for_each_conversation() -> None:
    forks = Forks([sys.executable, "-I", "-S", "-c", FORKING])
    reading, writing = os.pipe()
    with open(os.devnull, "r+b") as nothing:
        talks = [await forks.begin(stdin=nothing.fileno(), stdout=writing) for _ in range(2)]
        os.close(writing)
        answers = [dict(await talk.receive() or []) for talk in talks]
        first = forks._one
        assert first is not None
        assert answers == [{"parent": str(first[0].pid), "leads": "True"}] * 2
        assert talks[0].child.pid != talks[1].child.pid
        talks[0].child.kill()
        await talks[0].child.wait()
        assert talks[1].child.exit_code == -1

        first[0].kill()  # by whatever: the next one is as good, and what was forked goes on
        await first[0].wait()
        third = await forks.begin(stdin=nothing.fileno(), stdout=nothing.fileno())
        assert dict(await third.receive() or [])["parent"] != str(first[0].pid)
        assert talks[1].child.exit_code == -1
    for talk in (*talks, third):
        await talk.finish()
    assert os.read(reading, 9) == b"outout"
    assert os.read(reading, 9) == b""
    os.close(reading)
    last = forks._one
    assert last is not None
    await forks.close()
    assert last[0].exit_code == 0


async def test_a_helper_that_forks_does_not_wait_for_ever() -> None:
    forks = Forks([sys.executable, "-I", "-S", "-c", FORKING], idle_s=0)
    with open(os.devnull, "r+b") as nothing:
        talk = await forks.begin(stdin=nothing.fileno(), stdout=nothing.fileno())
    await until(lambda: forks._one is None)
    assert await talk.finish() == 0


def test_a_conversation_ends_quietly_when_the_daemon_dies_with_an_answer_unread() -> None:
    daemon, helper = socket.socketpair()
    with helper:
        with daemon:
            conversation.send(helper.fileno(), done="1")
        assert conversation.receive(helper.fileno()) == []
