"""Every fault of the load. Each function injects its fault once, then ends it."""

import errno
import os
import shutil
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import trio

from chronosdb.client import connect
from chronosdb.wal import DataDir
from tests.process.faults_machine import Ext4, FakeClock, Namespace, SyncDelay
from tests.process.harness import NodeDied
from tests.process.load.members import unreliable
from tests.process.load.stage import Stage
from tests.process.load.world import ORDERED, SHARED, TOPIC
from tests.support.waiting import until

#: A loaded node must sync, and exit after the failure, within this time.
_FAILED_S_MAX: Final = 30.0
#: Time allowed for threads to finish their system calls after SIGSTOP.
_STOPPED_S_MAX: Final = 30.0
#: Time allowed for a new node to copy its replicas.
_IN_SYNC_S_MAX: Final = 600.0
#: Time allowed for a node with a sick disk to step aside (I22).
_ASIDE_S: Final = 10.0
#: A slow node must acknowledge a publish that began this far into its fault.
_SLOW_S: Final = 5.0
_SHORTENED_BYTES_MIN: Final = 4096
#: The faults that need a `SyncDelay`.
SICK_DISK: Final = frozenset({"slow", "eio", "hang", "crawl", "crawl-all", "slow-reads"})


async def _kill(stage: Stage) -> None:
    """kill -9 a node."""
    name = stage.victim()
    await stage.crash(name)
    await stage.away()
    await stage.start(name)


async def _kill_all(stage: Stage) -> None:
    """kill -9 all nodes at once."""
    await stage.crash(*stage.cluster.nodes)
    await stage.away()
    await stage.start(*stage.cluster.nodes)


async def _stop(stage: Stage) -> None:
    """Stop a node with SIGTERM."""
    name = stage.victim()
    await stage.stop(name)
    await stage.away()
    await stage.start(name)


async def _kill_starting(stage: Stage) -> None:
    """kill -9 a node, and again while it starts."""
    name = stage.victim()
    await stage.crash(name)
    for _ in range(stage.rng.choice((1, 1, 2))):
        stage.world.recorder.saw("start", {}, name)
        await stage.process(name).launch()
        await trio.sleep(stage.rng.uniform(0.3, 1.1) * stage.start_s)
        await stage.crash(name, how="kill -9 while starting")
    await stage.start(name)


async def _delete_views(stage: Stage) -> None:
    """Stop or kill a node, and delete its views."""
    name = stage.victim()
    await stage.rng.choice((stage.stop, stage.crash))(name)
    shutil.rmtree(DataDir(str(stage.process(name).data_dir)).views)
    await stage.start(name)


async def _pause(stage: Stage) -> None:
    """SIGSTOP a node for up to 6 s."""
    node = stage.cluster[stage.victim()]
    node.pause()
    await trio.sleep(stage.rng.choice((0.1, 1, 3, 5, 6)))
    node.resume()


async def _cut_power(stage: Stage) -> None:
    """Kill the node and discard its unsynced data (root, ext4)."""
    name = stage.victim()
    ext4 = stage.cluster.ext4
    node = stage.process(name)
    # Linux can report success for an fdatasync that the shutdown interrupted, although its data
    # is lost. So resume the node only if no call was in progress.
    node.send(signal.SIGSTOP)
    if resumes := stage.rng.random() < 0.5:
        await _stopped(node.pid)
        _finish_commit(ext4.where)
    ext4.cut_power()
    if resumes:
        node.send(signal.SIGCONT)
        await trio.sleep(0.05)  # Give the node time to acknowledge writes wrongly.
    await stage.crash(name, how="power cut")
    await trio.to_thread.run_sync(ext4.unmount)
    ext4.mount()
    await stage.start(name)


def _finish_commit(root: Path) -> None:
    """Make sure that an asynchronous fsync has done its work. A stopped process may have one."""
    for path in root.glob("**/journal/*"):
        with path.open("rb") as file:
            os.fdatasync(file)


async def _slow_disk(stage: Stage) -> None:
    """Delay every fsync by up to 400 ms (cc)."""
    name = stage.victim()
    delay = stage.cluster.sync_delay
    assert delay is not None
    delay.set(name, stage.rng.choice((0.02, 0.1, 0.4)))
    await trio.sleep(stage.rng.uniform(0.5, 4))
    delay.set(name, 0)


async def _hang_disk(stage: Stage) -> None:
    """Hang a leader's fsyncs for 12 s; in a cluster it must step aside (cc)."""
    await _sicken_leader(stage, 3600)


async def _crawl_disk(stage: Stage) -> None:
    """Make a leader's fsyncs take 3 s; in a cluster it must step aside (cc)."""
    await _sicken_leader(stage, 3)


async def _sicken_leader(stage: Stage, sync_s: float) -> None:
    cluster = stage.cluster
    delay = stage.cluster.sync_delay
    assert delay is not None
    delay.set(name := stage.leader, sync_s)
    began_s = trio.current_time()
    await trio.sleep(_ASIDE_S)
    if len(cluster.nodes) > 1:
        if not any(began_s < at_s < began_s + _ASIDE_S - took for at_s, took in stage.pulse.beats):
            stage.problems.append(f"no publish was acked within {_ASIDE_S:g} s of {name}'s fault")
        if name in (await _leaders(stage))[0]:
            stage.problems.append(f"{name} still leads {_ASIDE_S:g} s after its disk's fault")
    await trio.sleep(2)
    delay.set(name, 0)


async def _crawl_all_disks(stage: Stage) -> None:
    """Make all fsyncs take 20 ms, for five times --every; no leader may change (cc)."""
    delay = stage.cluster.sync_delay
    assert delay is not None
    before = await _leaders(stage)
    for seconds, pause_s in ((0.02, 5 * stage.every_s), (0, 0)):
        for name in stage.cluster.nodes:
            delay.set(name, seconds)
        await trio.sleep(pause_s)
    if (after := await _leaders(stage)) != before:
        stage.problems.append(f"leaders and epochs changed on equal disks: {before} to {after}")


async def _slow_reads(stage: Stage) -> None:
    """Make every read of a node's logs take 100 ms; it must go on committing (cc)."""
    delay = stage.cluster.sync_delay
    assert delay is not None
    delay.set_reads(name := stage.victim(), 0.1)
    await _require_progress(stage, f"every read of {name} took 100 ms")
    delay.set_reads(name, 0)


async def _throttle(stage: Stage) -> None:
    """Give a node a quarter of a CPU, as a container's limit does; it must go on committing."""
    node = stage.cluster[name := stage.victim()]

    async def limit() -> None:
        while True:
            await trio.sleep(0.025)
            node.pause()
            try:
                await trio.sleep(0.075)
            finally:
                node.resume()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(limit)
        await _require_progress(stage, f"{name} had a quarter of a CPU")
        nursery.cancel_scope.cancel()


async def _require_progress(stage: Stage, fault: str) -> None:
    await trio.sleep(_SLOW_S)
    since_s = trio.current_time()
    await stage.pulse.wait_for_success(since_s)
    if not any(at_s >= since_s for at_s, _ in stage.pulse.beats):
        stage.problems.append(f"no publish was acked while {fault}")


async def _shorten_log(stage: Stage) -> None:
    """kill -9 the node and cut a log. It must refuse to start until the file is put back."""
    name = stage.victim()
    node = stage.process(name)
    await stage.crash(name)
    data_dir = DataDir(str(node.data_dir))
    # Half a minute without writes also leaves the records in their logs alone.
    await trio.run_process(
        [Path(sys.executable).with_name("chronos"), "log", "replay", data_dir.path],
        capture_stdout=True,
    )
    segment = stage.rng.choice(_last_segments(data_dir))
    data = segment.read_bytes()
    # The second half holds acknowledged records, unless it is all one write that was not.
    if (used := len(data.rstrip(b"\0"))) > _SHORTENED_BYTES_MIN:
        segment.write_bytes(data[: used // 2])
        stage.world.recorder.saw("start", {}, name)
        with suppress(NodeDied):
            await node.launch()
            await node.serving()
            stage.problems.append(f"{name} started although {segment} has lost half of its records")
        await stage.crash(name, how="log shortened")
        segment.write_bytes(data)
    await stage.start(name)


def _last_segments(data_dir: DataDir) -> list[Path]:
    return [max(log.glob("*.log")) for log in sorted(Path(data_dir.partitions).iterdir())]


async def _leaders(stage: Stage) -> tuple[list[str], list[int]]:
    """Return the leaders of the metadata and of the partitions, and the partitions' epochs."""
    async with connect(stage.cluster.servers, **stage.cluster.credentials) as db:
        status = await db.cluster.status()
        partitions = await db.cluster.topic(TOPIC)
    return [status.leader, *(one.leader for one in partitions)], [one.epoch for one in partitions]


async def _all_well(stage: Stage) -> None:
    """Wait until all replicas are in sync and no disk counts as slow, and choose a leader."""
    await _in_sync(stage)
    with trio.fail_after(_IN_SYNC_S_MAX):
        async with connect(stage.cluster.servers, **stage.cluster.credentials) as db:
            while True:
                status = await db.cluster.status()
                is_slow = any(one.kind == "disk_slow" for one in status.problems or ())
                if status.leader and not (is_slow or status.leaderless):
                    stage.leader = stage.rng.choice(await db.cluster.topic(TOPIC)).leader
                    return
                await trio.sleep(0.3)


async def _at_rest(stage: Stage) -> None:
    """Wait until the preferred replicas lead, so that no transfer is due."""
    await _all_well(stage)
    with trio.fail_after(2 * _IN_SYNC_S_MAX):
        async with connect(stage.cluster.servers, **stage.cluster.credentials) as db:
            while any(one.leader != one.copies[0].node for one in await db.cluster.topic(TOPIC)):  # noqa: ASYNC110
                await trio.sleep(0.3)


async def _fail_sync(stage: Stage) -> None:
    """Fail a node's fdatasyncs; it must exit with 1 (cc)."""
    name = stage.victim()
    faults = stage.cluster.sync_delay
    assert faults is not None
    for kind in ("async", "fdatasync"):
        faults.fail(name, kind, errno.EIO)
    if (code := await stage.process(name).ended(_FAILED_S_MAX)) != 1:
        stage.problems.append(f"after a failed fsync {name} ended with {code}, not 1")
    await stage.crash(name, how="failed fsync")
    for kind in ("async", "fdatasync"):
        faults.fail(name, kind, 0)
    await stage.start(name)


async def _step_clock(stage: Stage) -> None:
    """Step the wall clock by up to 5 s, and back (libfaketime)."""
    rng = stage.rng
    clock = stage.cluster.clock
    for to_ms in (rng.choice((-1, 1)) * rng.choice((50, 700, 5000)), 0):
        stage.world.recorder.saw("clock", {"step_ms": to_ms - clock.offset_ms})
        clock.set(to_ms)
        await trio.sleep(rng.uniform(0.3, 3))


async def _drop_packets(stage: Stage) -> None:
    """Drop the clients' packets in one or both directions (root, ip, nft)."""
    namespace = stage.cluster.namespace
    namespace.cut(*stage.rng.choice((("input",), ("output",), ("input", "output"))))
    await trio.sleep(stage.rng.choice((0.3, 2, 6)))
    namespace.heal()


async def _isolate(stage: Stage, *, into: bool, out: bool) -> None:
    cables = stage.cluster.cables
    victim = stage.victim()
    assert cables is not None
    for other in stage.cluster.nodes.keys() - {victim}:
        if into:
            cables.cut(other, victim)
        if out:
            cables.cut(victim, other)
    await stage.away()
    cables.mend()


async def _replace(stage: Stage) -> None:
    """Destroy a node with its data, and add a new one."""
    cluster = stage.cluster
    # An earlier replacement may still be copying, and two lost disks may lose events.
    await _in_sync(stage)
    gone = stage.victim()
    new = f"n{max(int(name[1:]) for name in cluster.nodes) + 1}"
    await stage.crash(gone, how="lost with its disk")
    shutil.rmtree(stage.process(gone).data_dir)
    await cluster.replace(gone, new)
    stage.world.recorder.saw("serving", {}, new)


async def _damage_journal(stage: Stage) -> None:
    """kill -9 a node, and corrupt, cut, roll back or delete its journal."""
    await _in_sync(stage)  # Only one disk at a time may be bad.
    name = stage.victim()
    rng = stage.rng
    journal = Path(DataDir(str(stage.process(name).data_dir)).journal)
    copy = _copy_of(journal)
    await trio.sleep(0.5)
    how = rng.choice(("corrupted", "cut", "rolled back", "deleted"))
    await stage.crash(name, how=f"kill -9, journal {how}")
    if how in {"corrupted", "cut"}:
        _corrupt_last_segment(journal, rng.random(), cut=how == "cut")
    else:
        _put_back(journal, copy if how == "rolled back" else {})
    await stage.away()
    await stage.start(name)
    await _in_sync(stage)


def _copy_of(directory: Path) -> dict[Path, bytes]:
    try:
        return {path: path.read_bytes() for path in directory.glob("*")}
    except FileNotFoundError:  # The node has just deleted a file.
        return {}


def _put_back(directory: Path, copy: dict[Path, bytes]) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    for path, content in copy.items():
        directory.mkdir(exist_ok=True)
        path.write_bytes(content)


def _corrupt_last_segment(directory: Path, share: float, *, cut: bool) -> None:
    for segment in sorted(directory.glob("*.log"))[-1:]:
        data = bytearray(segment.read_bytes())
        at = int(share * len(data.rstrip(b"\0")))
        data[at] ^= 1
        segment.write_bytes(data[:at] if cut else data)


async def _bad_consumers(stage: Stage) -> None:
    """Add members that ack late, nack or vanish."""
    with trio.move_on_after(stage.rng.uniform(2, 5)):
        async with trio.open_nursery() as nursery:
            for group in (ORDERED, SHARED):
                nursery.start_soon(unreliable, stage.world, group)


@dataclass(frozen=True, slots=True)
class Fault:
    """A kind of fault, and where it can be injected."""

    strike: Callable[[Stage], Awaitable[None]]
    #: Its frequency, relative to the other chosen faults.
    weight: float = 1.0
    standalone: bool = True
    cluster: bool = True
    #: Returns why this host cannot inject it, or None.
    missing: Callable[[], str | None] = lambda: None
    #: Waits until a cluster is fit for the fault. The outage is measured from then.
    prepare: Callable[[Stage], Awaitable[None]] | None = None

    def fits(self, nodes: int) -> bool:
        return self.standalone if nodes == 1 else self.cluster


def _isolation(about: str, *, into: bool, out: bool) -> Fault:
    strike = partial(_isolate, into=into, out=out)
    strike.__doc__ = about
    return Fault(strike, standalone=False)


FAULTS: Final = {
    "kill": Fault(_kill, 3),
    "startup": Fault(_kill_starting, 0.5),
    "stop": Fault(_stop),
    "views": Fault(_delete_views),
    "pause": Fault(_pause, 2),
    "consumers": Fault(_bad_consumers),
    "slow": Fault(_slow_disk, missing=SyncDelay.missing),
    "hang": Fault(_hang_disk, 0.5, missing=SyncDelay.missing, prepare=_all_well),
    "crawl": Fault(_crawl_disk, 0.5, missing=SyncDelay.missing, prepare=_all_well),
    "crawl-all": Fault(
        _crawl_all_disks, 0.1, standalone=False, missing=SyncDelay.missing, prepare=_at_rest
    ),
    "slow-reads": Fault(_slow_reads, 0.5, missing=SyncDelay.missing),
    "throttle": Fault(_throttle, 0.5),
    "short-log": Fault(_shorten_log, 0.5, cluster=False),
    "eio": Fault(_fail_sync, missing=SyncDelay.missing),
    "power": Fault(_cut_power, 2, cluster=False, missing=Ext4.missing),
    "clock": Fault(_step_clock, cluster=False, missing=FakeClock.missing),
    "cut": Fault(_drop_packets, cluster=False, missing=Namespace.missing),
    "cut-off": _isolation("Block a node's peer traffic.", into=True, out=True),
    "cut-in": _isolation("Block a node's incoming peer traffic.", into=True, out=False),
    "cut-out": _isolation("Block a node's outgoing peer traffic.", into=False, out=True),
    "kill-all": Fault(_kill_all, standalone=False),
    "journal": Fault(_damage_journal, 0.5, standalone=False),
    "replace": Fault(_replace, 0.2, standalone=False),
}


async def _in_sync(stage: Stage) -> None:
    """Wait until all replicas are in sync, or raise trio.TooSlowError."""
    await until(lambda: stage.cluster.level(TOPIC, lagging=True), _IN_SYNC_S_MAX, every_s=0.3)


async def _stopped(pid: int) -> None:
    """Wait until all threads of a process are stopped, or raise trio.TooSlowError."""
    await until(lambda: _stands_still(pid), _STOPPED_S_MAX, every_s=0.001)


def _stands_still(pid: int) -> bool:
    try:
        stats = [task.read_text() for task in Path(f"/proc/{pid}/task").glob("*/stat")]
    except OSError:  # a thread has just ended
        return False
    return all(stat.rpartition(")")[2].split()[0] == "T" for stat in stats)
