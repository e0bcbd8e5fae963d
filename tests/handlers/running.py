"""Runs a program on the stage that it needs, and returns its history."""

import gc
from dataclasses import replace
from pathlib import Path

import trio

from tests.handlers.history import Reading
from tests.handlers.rules import judge
from tests.handlers.stages.real import Stopwatch, real_stage
from tests.handlers.stages.redis import redis_stage
from tests.handlers.stages.virtual import virtual_stage
from tests.handlers.threads import watching_threads
from tests.handlers.twin import compare
from tests.handlers.world import World
from tests.simulation.leaping_clock import LeapingClock
from tests.simulation.trace import EndlessRun
from tests.support import reasons
from tests.support.seeded_trio import schedule_by


def trial(program, folder=None):
    """Run and judge a program. Real processes keep their files in `folder`."""
    if not program.is_real:
        history = run_virtual(program)
        return history, judge(program, history)
    stages = (real_stage, redis_stage) if program.has_twin else (real_stage,)
    history, *twins = run_real(program, folder, *stages)
    differences = [one for twin in twins for one in compare(program, history, twin)]
    return history, judge(program, history) + differences


async def play(program, stage):
    """Run a program. An error ends it, and becomes a finding."""
    async with trio.open_nursery() as nursery:
        world = World(program, stage, nursery)
        try:
            await world.run()
        except Exception as error:  # noqa: BLE001 - the judge reports it
            world.report("programs_end", error)
        nursery.cancel_scope.cancel()
    return world.history


def run_virtual(program):
    clock = LeapingClock()

    async def main():
        async with virtual_stage(program, clock) as stage:
            return replace(await play(program, stage), terms=dict(stage.leaders.terms))

    # Garbage collection would run finalizers at times that depend on earlier runs.
    gc.collect()
    gc.disable()
    schedule_by(program.seed)
    logged = []
    try:
        with watching_threads(), reasons.collecting(logged.append, clock.current_time):
            return replace(trio.run(main, clock=clock), reasons=logged)
    except* EndlessRun:
        raise RuntimeError(f"a livelock at {clock.current_time()} s") from None
    finally:
        gc.enable()


def run_real(program, folder, *stages):
    """Run a program on each stage at the same time, so that the same load slows them all."""
    histories = {}

    async def run(stage_in):
        own = folder / stage_in.__name__
        own.mkdir()
        async with stage_in(program, own) as stage:
            logged = []
            with reasons.collecting(logged.append, trio.current_time):
                histories[stage_in] = await play(program, stage)
        histories[stage_in].reasons = [*logged, *reasons.in_files(own, stage.ms_at(0))]

    async def main():
        async with trio.open_nursery() as watching:
            watching.start_soon(_watch_load, overloads)
            async with trio.open_nursery() as nursery:
                for stage_in in stages:
                    nursery.start_soon(run, stage_in)
            watching.cancel_scope.cancel()

    overloads = []
    with watching_threads():
        trio.run(main, clock=Stopwatch())
    for history in histories.values():
        history.readings += overloads
    return [histories[stage_in] for stage_in in stages]


async def _watch_load(overloads):
    """Log when the machine was too busy for any limit on a wait to mean something."""
    while True:
        begin_s = trio.current_time()
        before_s = _waited_for_cpu_s()
        await trio.sleep(2)
        if trio.current_time() > begin_s + 3 or _waited_for_cpu_s() > before_s + 0.7:
            overloads.append(Reading("overload", begin_s, trio.current_time(), None))


def _waited_for_cpu_s():
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


def shrink(program, rule):
    """Drop steps from a program in virtual time, as long as it breaks a rule."""

    def breaks(one):
        return any(finding.rule == rule for finding in trial(one)[1])

    size = max(1, len(program.steps) // 4)
    while size:
        for start in reversed(range(0, len(program.steps), size)):
            shorter = replace(program, steps=program.steps[:start] + program.steps[start + size :])
            program = shorter if breaks(shorter) else program
        size //= 2
    return program
