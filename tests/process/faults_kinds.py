"""The faults that can be injected into a real node, one class each."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final, Protocol

import trio

from tests.process.faults_machine import Ext4, FakeClock, Namespace, missing_tracer
from tests.process.harness import NodeProcess
from tests.proof.history import Recorder

#: A loaded node must call fsync within this time, even under strace.
_TRACED_S_MAX: Final = 30.0
#: Time allowed for threads to finish their system calls after SIGSTOP.
_STOPPED_S_MAX: Final = 30.0


@dataclass(slots=True)
class World:
    """A node with its history and its controllable file system, network and clock."""

    node: NodeProcess
    recorder: Recorder
    ext4: Ext4 | None = None
    namespace: Namespace | None = None
    clock: FakeClock | None = None
    #: Failures that the checker cannot see, such as a wrong exit code.
    problems: list[str] = field(default_factory=list)

    async def start(self) -> None:
        """Start the node and record it in the history."""
        self.recorder.saw("start")
        await self.node.start()
        self.recorder.saw("serving")

    async def crash(self, how: str) -> None:
        """Kill the node and record it in the history."""
        await self.node.kill()
        self.recorder.saw("crash", {"how": how})


class Fault(Protocol):
    """The interface of an injectable fault."""

    name: str

    def missing(self) -> str | None:
        """Return why this host cannot inject the fault, or None if it can."""

    async def strike(self, world: World, random: Random) -> None:
        """Inject the fault once, then end it."""


class Kill:
    """A kill -9 followed by a restart."""

    name = "kill"

    def missing(self) -> str | None:
        return None

    async def strike(self, world: World, random: Random) -> None:
        await world.crash("kill -9")
        await trio.sleep(random.choice((0.0, 0.0, 3.0)))
        await world.start()


class Pause:
    """A SIGSTOP and a later SIGCONT, which makes leases expire and timers late."""

    name = "pause"

    def missing(self) -> str | None:
        return None

    async def strike(self, world: World, random: Random) -> None:
        world.node.send(signal.SIGSTOP)
        try:
            await trio.sleep(random.choice((0.1, 1.0, 3.0, 6.0)))
        finally:
            world.node.send(signal.SIGCONT)


class Power:
    """A power cut that kills the node and discards its unsynced data."""

    name = "power"

    def missing(self) -> str | None:
        return Ext4.missing()

    async def strike(self, world: World, random: Random) -> None:
        assert world.ext4 is not None
        # Linux can report success for an fdatasync that the shutdown interrupted, although its data
        # is lost. So resume the node only if no call was in progress.
        world.node.send(signal.SIGSTOP)
        if speaks_on := random.random() < 0.5:
            await _stopped(world.node.pid)
        world.ext4.cut_power()
        if speaks_on:
            world.node.send(signal.SIGCONT)
            await trio.sleep(0.05)  # Give the node time to acknowledge writes wrongly.
        await world.crash("power cut")
        await trio.to_thread.run_sync(world.ext4.unmount)
        world.ext4.mount()
        await world.start()


class SlowDisk:
    """A delay of up to 400 ms on every fdatasync."""

    name = "slow"

    def missing(self) -> str | None:
        return missing_tracer()

    async def strike(self, world: World, random: Random) -> None:
        delay_us = random.choice((20_000, 100_000, 400_000))
        tracer = await _trace(world, f"fdatasync:delay_enter={delay_us}")
        await trio.sleep(random.uniform(0.5, 4))
        await _detach(tracer)


class SyncError:
    """A failed fdatasync. The node must exit with 1 and not acknowledge the write."""

    name = "eio"

    def missing(self) -> str | None:
        return missing_tracer()

    async def strike(self, world: World, random: Random) -> None:
        del random
        tracer = await _trace(world, "fdatasync:error=EIO:when=1", stderr=subprocess.PIPE)
        await _injected(tracer)
        # Under strace the node may be too slow to exit within the timeout.
        await _detach(tracer)
        code = await world.node.ended()
        if code != 1:
            world.problems.append(f"after a failed fsync the node ended with {code}, not 1")
        world.recorder.saw("crash", {"how": "failed fsync"})
        await world.start()


class Clock:
    """A step of the node's wall clock that is later reversed."""

    name = "clock"

    def missing(self) -> str | None:
        return FakeClock.missing()

    async def strike(self, world: World, random: Random) -> None:
        assert world.clock is not None
        step_ms = random.choice((-1, 1)) * random.choice((50, 700, 5000))
        for to_ms in (step_ms, 0):
            world.recorder.saw("clock", {"step_ms": to_ms - world.clock.offset_ms})
            world.clock.set(to_ms)
            await trio.sleep(random.uniform(0.3, 3))


class Cut:
    """Silent packet loss in one or both directions, leaving connections stalled or half-open."""

    name = "cut"

    def missing(self) -> str | None:
        return Namespace.missing()

    async def strike(self, world: World, random: Random) -> None:
        assert world.namespace is not None
        world.namespace.cut(*random.choice((("input",), ("output",), ("input", "output"))))
        try:
            await trio.sleep(random.choice((0.3, 2.0, 6.0)))
        finally:
            world.namespace.heal()


class Consumers:
    """A consumer that acks late, nacks or disappears throughout the run. See faults_load."""

    name = "consumers"

    def missing(self) -> str | None:
        return None

    async def strike(self, world: World, random: Random) -> None:
        del world
        await trio.sleep(random.uniform(0.5, 2))


_KINDS: tuple[Callable[[], Fault], ...] = (
    *(Kill, Pause, Power, SlowDisk, SyncError, Clock, Cut, Consumers),
)
FAULTS: dict[str, Fault] = {fault.name: fault for fault in (kind() for kind in _KINDS)}


async def _stopped(pid: int) -> None:
    """Wait until all threads of a process are stopped, or raise trio.TooSlowError."""
    with trio.fail_after(_STOPPED_S_MAX):
        while not _stands_still(pid):  # noqa: ASYNC110 - polls /proc
            await trio.sleep(0.001)


def _stands_still(pid: int) -> bool:
    try:
        stats = [task.read_text() for task in Path(f"/proc/{pid}/task").glob("*/stat")]
    except OSError:  # a thread has just ended
        return False
    return all(stat.rpartition(")")[2].split()[0] == "T" for stat in stats)


async def _trace(world: World, inject: str, stderr: int = subprocess.DEVNULL) -> trio.Process:
    """Attach strace to the node to inject system call delays or errors."""
    call = inject.partition(":")[0]
    return await trio.lowlevel.open_process(
        [
            *("strace", "-f", "-qq", "-p", str(world.node.pid)),
            *("-e", f"trace={call}", "-e", f"inject={inject}"),
        ],
        stderr=stderr,
    )


async def _injected(tracer: trio.Process) -> None:
    """Wait until strace reports an injected error, or raise trio.TooSlowError."""
    assert tracer.stderr is not None
    told = b""
    with trio.fail_after(_TRACED_S_MAX):
        while b"INJECTED" not in told:
            told += await tracer.stderr.receive_some()


async def _detach(tracer: trio.Process) -> None:
    if tracer.returncode is None:
        tracer.send_signal(signal.SIGINT)
    await tracer.wait()
    if tracer.stderr is not None:
        await tracer.stderr.aclose()
