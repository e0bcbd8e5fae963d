"""The file `clock`, from which a starting node learns how far its clock has jumped meanwhile."""

import errno
import logging
from typing import Final

import msgspec
import trio

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.runtime.clocks.timekeeper import Offsets, SavedTime
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import DiskFull
from chronosdb.wal.layout import join

logger = logging.getLogger(__name__)

_FORMAT: Final = 1
#: After a crash, up to this much uptime counts as downtime.
_SAVE_EVERY_S: Final = 60.0


class _File(msgspec.Struct, frozen=True):
    format: int
    time: SavedTime
    #: The boot for which `offsets` are valid.
    boot: str = ""
    offsets: Offsets | None = None


_DECODER: Final = msgspec.json.Decoder(_File)


class ClockFile:
    """Keeps the node's time in its data directory."""

    def __init__(self, env: Environment, data_dir: str) -> None:
        self._env = env
        self._path = join(data_dir, "clock")
        self._writing = trio.Lock()

    def read(self) -> tuple[SavedTime | None, Offsets | None]:
        """Return the time that was last saved, if any, and its offsets if they are of this boot."""
        try:
            file = read_json_file(self._env.disk, self._path, _DECODER, _FORMAT)
        except ConfigError as error:
            logger.warning("the clock is trusted as it is, and its file written anew: %s", error)
            return None, None
        if file is None:
            return None, None
        is_same_boot = file.boot and file.boot == self._env.clock.boot
        return file.time, file.offsets if is_same_boot else None

    async def run(self) -> None:
        """Save the time regularly and after each jump, until cancelled."""
        stepped = Signal()
        self._env.clock.on_step.append(stepped.set)
        while self._env.clock.keeper is not None:
            with trio.move_on_after(_SAVE_EVERY_S):
                await stepped.wait()
            await self.save()

    async def save(self) -> None:
        """Save the time. A lack of space or files leaves an older one, which only delays deletions."""
        env = self._env
        if (keeper := env.clock.keeper) is None:
            return
        async with self._writing:
            env.clock.now_ms()  # Brings the keeper up to date.
            content = msgspec.json.encode(
                _File(_FORMAT, keeper.saved(), env.clock.boot, keeper.offsets())
            )
            try:
                await env.threads.run(env.disk.write_file_atomic, self._path, content)
            except OSError as error:
                if not (isinstance(error, DiskFull) or error.errno in {errno.EMFILE, errno.ENFILE}):
                    raise
                logger.debug("cannot save the time, will retry: %s", error)
