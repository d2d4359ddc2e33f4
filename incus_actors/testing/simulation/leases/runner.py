"""Runs seeds of leases: `python -m incus_actors.testing.simulation.leases.runner FIRST COUNT`, over all processors.

Seeds from 1000000 on are of whole daemons (../daemons/); `--trace` tells what happens, also what they log. Owns nothing but the loop;
tests and people call it. Must never swallow what a run raises.
"""

from __future__ import annotations

import gc
import os
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context

from msgspec import Struct

from incus_actors.testing.cluster.safety import ViolationError
from incus_actors.testing.simulation.daemons.nemesis import DAEMONS, Nemesis, shape_of
from incus_actors.testing.simulation.daemons.world import World
from incus_actors.testing.simulation.leases.world import CHAOS_MS, LeaseWorld, draw_lease_plan

CHUNK = 20


class Found(Struct, frozen=True):
    """What one seed gave. `violation`: "" if everything held; `digest`: of all that has happened to whole daemons."""

    seed: int
    violation: str
    taken_over: int
    entries: int
    digest: str = ""


def run_seed(seed: int, *, trace: bool = False, chaos_ms: int = CHAOS_MS) -> Found:
    """Run one seed; from DAEMONS on one of whole daemons."""
    if seed >= DAEMONS:
        return _run_daemons(seed, trace, chaos_ms)
    world = LeaseWorld(draw_lease_plan(seed, chaos_ms=chaos_ms), trace=trace)
    try:
        world.play()
        violation = ""
    except ViolationError as error:
        violation = f"{error} at {world.now_us / 1e6:.3f} s"
    finally:
        if trace:
            sys.stdout.write("".join(f"{note}\n" for note in world.notes))
        world.close()
    return Found(seed, violation, world.taken_over, world.book.last)


def _run_daemons(seed: int, trace: bool, chaos_ms: int) -> Found:
    world = World(shape_of(seed), seed, trace=trace)
    try:
        with world:
            Nemesis(world).play(chaos_ms / 1000)
        violation = ""
    except ViolationError as error:
        violation = str(error)
    taken_over = sum(life.taken for lives in world.judge.lives.values() for life in lives)
    return Found(seed, violation, taken_over, world.judge.index, world.digest.hexdigest())


def run_seeds(seeds: Sequence[int], *, chaos_ms: int = CHAOS_MS) -> Iterator[Found]:
    """Run seeds over a process for each processor; yield what each gave, in no order."""
    chunks = [seeds[at : at + CHUNK] for at in range(0, len(seeds), CHUNK)]
    with ProcessPoolExecutor(len(os.sched_getaffinity(0)), mp_context=get_context("spawn")) as pool:
        try:
            for done in as_completed([pool.submit(_run_chunk, chunk, chaos_ms) for chunk in chunks]):
                yield from done.result()
        finally:
            pool.shutdown(cancel_futures=True)


def _run_chunk(seeds: Sequence[int], chaos_ms: int) -> list[Found]:
    """The garbage collector comes between seeds only: in the middle of one it finds next to nothing, and takes its time."""
    found: list[Found] = []
    gc.disable()
    try:
        for seed in seeds:
            found.append(run_seed(seed, chaos_ms=chaos_ms))
            gc.collect(0)  # all that the seed has made is young; the modules are not gone through again
    finally:
        gc.enable()
    return found


def main(arguments: list[str]) -> int:
    """Run seeds, say what was found."""
    first, count = map(int, arguments[:2])
    seeds = range(first, first + count)
    began, broken, taken_over = time.monotonic(), 0, 0
    for found in (run_seed(seed, trace=True) for seed in seeds) if "--trace" in arguments else run_seeds(seeds):
        taken_over += found.taken_over
        if found.violation:
            broken += 1
            sys.stdout.write(f"seed {found.seed}: {found.violation}\n")
            sys.stdout.flush()
    seconds = time.monotonic() - began
    sys.stdout.write(f"{count} seeds in {seconds:.0f} s: {broken} violations, {taken_over} takeovers\n")
    return 1 if broken else 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
