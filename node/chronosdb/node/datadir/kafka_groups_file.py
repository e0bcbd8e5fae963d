"""The file `kafka-groups`, which takes the members of Kafka groups through a standalone restart.

It exists only from a stop to the next start. Without it, the members join their groups again.
"""

import logging
from typing import Final

import msgspec

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import DiskFull
from chronosdb.wal.layout import join

logger = logging.getLogger(__name__)

_FORMAT: Final = 1


class _File(msgspec.Struct, frozen=True):
    format: int
    #: Only 0.12.0 reads it, after a rollback.
    saved_ms: int
    #: Each group's encoded membership, by its name.
    groups: dict[str, bytes]


_DECODER: Final = msgspec.json.Decoder(_File)


class KafkaGroupsFile:
    """Keeps encoded groups in a data directory."""

    def __init__(self, env: Environment, data_dir: str) -> None:
        self._env = env
        self._path = join(data_dir, "kafka-groups")

    async def save(self, groups: dict[str, bytes]) -> None:
        """Write the file, unless there are no groups."""
        env = self._env
        if groups:
            content = msgspec.json.encode(_File(_FORMAT, env.clock.now_ms(), groups))
            try:
                await env.threads.run(env.disk.write_file_atomic, self._path, content)
            except DiskFull as error:
                logger.warning("Kafka consumers will have to join their groups again: %s", error)

    def take(self) -> dict[str, bytes]:
        """Remove the file, and return its groups."""
        env = self._env
        try:
            file = read_json_file(env.disk, self._path, _DECODER, _FORMAT)
        except ConfigError as error:
            logger.warning("Kafka consumers have to join their groups again: %s", error)
            file = _File(_FORMAT, 0, {})
        if file is None:
            return {}
        env.disk.unlink(self._path)
        return file.groups
