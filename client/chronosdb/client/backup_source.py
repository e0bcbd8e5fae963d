"""The requests that a backup sends to read metadata and logs from a running node or cluster."""

from contextlib import suppress
from typing import Final

from chronosdb.client.client import Client
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.topics import Topics
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, Overloaded, ProtocolError

_METADATA_ATTEMPTS: Final = 5


class BackupSource:
    """A reader for backups: fetches metadata from any node and partition logs from leaders."""

    def __init__(self, client: Client) -> None:
        self._cluster = client._cluster  # noqa: SLF001 - keeps raw log reads out of the public API
        self._topics = Topics(self._cluster)

    async def metadata(self) -> tuple[str, bytes]:
        """Return the cluster id and a snapshot of all metadata committed before this call."""
        for _ in range(_METADATA_ATTEMPTS):
            page = await self._cluster.call(m.ReadMetadata(0, None, 0))
            with suppress(Conflict):  # The node replaced the image between two pages.
                image = bytearray(page.data)
                while len(image) < page.total:
                    more = await self._cluster.call(m.ReadMetadata(0, page.version, len(image)))
                    image += _nonempty(more.data)
                return page.cluster_id, bytes(image)
        raise Overloaded(
            "cannot read the cluster metadata because concurrent backups keep replacing"
            " the metadata snapshot; try again later"
        )

    async def describe(self, log: m.LogName, pause_ms: int | None = None) -> m.LogRange:
        """Return where the committed records of a partition's log start and end.

        `pause_ms` pauses the relay of the partition's transactions; 0 resumes it.

        Raises:
            NotFound: the topic was deleted.
            Conflict: the leader runs a version that does not support backups.
        """
        await self._topics.partitions(log.topic)
        return await self._call(log, m.DescribeLog(0, log, pause_ms))

    async def read(self, log: m.LogName, start: m.LogPoint, max_bytes: int) -> bytes:
        """Return one or more whole records of a partition's log, from log position `start`.

        A record that is larger than one response takes several requests. It is returned whole, even
        if it exceeds `max_bytes`.

        Raises:
            NotFound: the topic was deleted.
            Conflict: the log no longer contains `start`.
        """
        data = b""
        while True:
            page = await self._call(log, m.ReadLog(0, log, start, max_bytes, len(data)))
            data += _nonempty(page.data)
            if len(data) >= page.total:
                return data

    async def _call[R: m.Message](self, log: m.LogName, request: m.Request[R]) -> R:
        try:
            return await self._cluster.call(request, Partition(log.topic, log.partition))
        except ChronosError as error:
            error.message = f"cannot back up {log.topic}/{log.partition}: {error.message}"
            raise


def _nonempty(data: memoryview) -> memoryview:
    if not data:
        raise ProtocolError("invalid response to a backup read: the node sent no data")
    return data
