"""Start, stop and restart a simulated node, and check why it exited."""

import errno
from collections.abc import Sequence
from typing import Final, final

import trio

from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.raft import RaftError
from chronosdb.testing.random_source import Random
from chronosdb.wal import DiskFull, LogCorrupt, WalError
from tests.simulation.computer import Computer
from tests.simulation.world import World

#: The interval between checks for a dead node.
_SUPERVISION_S: Final = 0.25
#: How long to wait for a cluster node to be ready. Without a majority it never will be.
_START_TIMEOUT_S: Final = 3.0
#: The capacity in bytes of a disk that is not full.
DISK_CAPACITY: Final = 1 << 40
#: The errors with which a node may exit when its disk fails.
_DISK_ERRORS: Final = (WalError, RaftError, OSError)


@final
class Supervisor:
    """The supervisor of one host. It serializes all operations on the node process."""

    def __init__(self, world: World, computer: Computer, rng: Random) -> None:
        self.computer = computer
        #: Held while starting or stopping the process.
        self.process = trio.Lock()
        #: Whether a disk fault was injected during the current incarnation.
        self.excused = False
        #: Whether the node is being removed from the cluster.
        self.leaves = False
        #: Whether the host was removed permanently.
        self.scrapped = False
        #: Whether the disk was full during the current incarnation.
        self.was_full = False
        self._world = world
        self._rng = rng
        #: Whether "serving" was recorded for the current incarnation.
        self._serves = False

    async def supervise(self) -> None:
        """Restart the node whenever it dies, until it is removed from the cluster."""
        while True:
            await trio.sleep(_SUPERVISION_S)
            with trio.CancelScope(shield=True):
                async with self.process:
                    self._look()
                    if self.computer.died:
                        errors = await self.computer.failure()
                        self._check_exit(errors)
                        await self.computer.kill()
                        self.saw("stop", code=1)
                        if any(isinstance(error, RemovedFromCluster) for error in errors):
                            return
                        await self.start()

    async def ensure_running(self) -> None:
        """Restart the node if it is down or a disk fault is still armed."""
        async with self.process:
            await self.examine()
            if self.computer.disk.armed or not self.computer.running:
                await self.kill()
                await self.start()

    async def restart(self, *, without_views: bool) -> None:
        """Restart the node cleanly, optionally discarding its views."""
        async with self.process:
            await self._stop()
            if without_views:
                self.computer.views.discard()
            await self.start()

    async def stop(self) -> None:
        """Stop the node cleanly."""
        async with self.process:
            await self._stop()

    async def strike(self, *, power: bool, down_s: Sequence[float] = (0, 0.1, 3)) -> None:
        """Cut the power or kill the process, and restart it after one of the delays `down_s`."""
        async with self.process:
            await self.examine()
            await (self.lose_power if power else self.kill)()
            await trio.sleep(self._rng.choice(down_s))
            await self.start()

    async def crash_in_a_call(self, *, power: bool) -> None:
        """Crash the node in the middle of a disk call, then restart it."""
        async with self.process:
            if not self.computer.running:  # The node was removed.
                return
            self.excused = True
            self.computer.disk.cut_power_at(self._rng.randint(1, 12))
            with trio.move_on_after(2):
                self._check_exit(await self.computer.failure())
            await (self.lose_power if power else self.kill)()
            await self.start()

    async def stand_still(self, seconds: float) -> None:
        """Pause the process for `seconds`, as SIGSTOP and SIGCONT would."""
        async with self.process:
            self.saw("fault", what="pause", on=True)
            self.computer.stand_still()
            await trio.sleep(seconds)
            self.computer.go_on()
            self.saw("fault", what="pause", on=False)

    # The caller of the following methods must hold the `process` lock.

    async def start(self) -> None:
        """Start the node, retrying until it is ready or waiting for a majority.

        An attempt may fail because of an active fault, but never because of the data on disk.
        """
        while not self.scrapped:
            self.saw("start")
            self.excused = self.computer.disk.armed
            self._serves = False
            self.was_full = self.computer.disk.capacity < DISK_CAPACITY
            try:
                self.computer.launch()
                with trio.move_on_after(_START_TIMEOUT_S if self._world.is_cluster else 3600):
                    await self.computer.settled()
            except RemovedFromCluster as error:
                self._check_exit([error])
                return
            except _DISK_ERRORS as error:
                self._check_exit([error])
                self._world.trace.say("did not start:", repr(error))
                # A periodic fsync may not have covered what the previous process acknowledged.
                await (self.kill if self._world.syncs_later else self.lose_power)()
                await trio.sleep(1)
            else:
                self._look()
                return

    async def try_start(self, refusal: type[Exception]) -> bool:
        """Start a standalone node whose files were damaged; return False if it raises `refusal`."""
        self.saw("start")
        self._serves = False
        try:
            self.computer.launch()
            await self.computer.settled()
        except refusal as error:
            self._world.trace.say("refused to start:", repr(error))
            await self.computer.kill()
            return False
        except _DISK_ERRORS as error:  # Another fault struck meanwhile.
            self._check_exit([error])
            await self.computer.kill()
            return False
        self._look()
        return True

    async def kill(self) -> None:
        """Kill the process and check durability."""
        await self.end(power=False)
        self._world.check_survival(synced=not self._world.syncs_later)

    async def lose_power(self) -> None:
        """Cut the power and check durability."""
        await self.end(power=True)
        self._world.check_survival()

    async def end(self, *, power: bool) -> None:
        """Cut the power or kill the process. The caller must check durability."""
        if power:
            kept = self._rng if self._rng.random() < 0.6 else None
            await self.computer.lose_power(kept)
        else:
            await self.computer.kill()
        self.saw("crash", how="power cut" if power else "kill -9")

    async def examine(self) -> None:
        """Check the cause of death if the node exited by itself."""
        if self.computer.died:
            self._check_exit(await self.computer.failure())

    def saw(self, f: str, **seen: object) -> None:
        """Record an observation in the history and the verbose log."""
        name = self.computer.name
        self._world.trace.say(name, f, seen or "")
        self._world.recorder.saw(f, dict(seen), name)

    async def _stop(self) -> None:
        try:
            await self.computer.stop()
        except (*_DISK_ERRORS, RemovedFromCluster) as error:
            self._check_exit([error])
            await self.computer.kill()
            self.saw("stop", code=1)
        else:
            self.saw("stop", code=0)

    def _look(self) -> None:
        """Record "serving" once the node has become ready."""
        if not self._serves and self.computer.serves:
            self._serves = True
            self.saw("serving")

    def _check_exit(self, errors: Sequence[BaseException]) -> None:
        """Report a violation unless a disk fault or removal explains the exit.

        LogCorrupt is always a violation.
        """
        for error in errors:
            if self._is_disk_full_exit(error) or (
                self.leaves and isinstance(error, RemovedFromCluster)
            ):
                continue
            if (
                not self.excused
                or not isinstance(error, _DISK_ERRORS)
                or isinstance(error, LogCorrupt)
            ):
                self._world.violation(f"{self.computer.name} died: {error!r} ({error.__cause__!r})")
            elif self._world.bad_disk == self.computer.name:
                # A bad sector stopped the node, which may have to fetch that log again.
                self._world.copies = 1

    def _is_disk_full_exit(self, error: BaseException) -> bool:
        """Return whether a full disk justifies this exit.

        A standalone node must survive a full disk once it is ready, but has to write its term at
        startup. A cluster node may exit at any time, because it must store replicated metadata.
        """
        if self._world.is_cluster:
            return self.was_full and isinstance(error.__cause__, OSError)
        cause = error.__cause__
        is_full = isinstance(cause, DiskFull) or getattr(cause, "errno", None) == errno.ENOSPC
        return not self._serves and self.was_full and is_full
