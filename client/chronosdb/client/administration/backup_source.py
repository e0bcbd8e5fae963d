"""The requests that a backup makes of a running node or cluster."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from chronosdb.client.administration.groups import Administration
from chronosdb.client.network.leaders import Partition
from chronosdb.client.topics import Topics
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict, Overloaded, ProtocolError

_METADATA_ATTEMPTS: Final = 5


class BackupSource:
    """Reads metadata from any node and logs from their leaders, following leader changes."""

    def __init__(self, client: Administration) -> None:
        self._cluster = client._cluster  # noqa: SLF001 - keeps raw log reads out of the public API
        self._topics = Topics(self._cluster)

    async def metadata(self) -> tuple[str, bytes]:
        """Return the cluster id and an image of all metadata committed before this call."""
        for _ in range(_METADATA_ATTEMPTS):
            with suppress(Conflict):  # The node replaced the image between two pages.
                page = await self._metadata_page(None, 0)
                image = bytearray(page.data)
                while len(image) < page.total:
                    image += _nonempty((await self._metadata_page(page.version, len(image))).data)
                return page.cluster_id, bytes(image)
        raise Overloaded("cannot read the metadata: other backups are reading it")

    async def describe(self, log: m.LogName) -> m.LogRange:
        """Return the committed range of a log.

        Raises:
            NotFound: the topic was deleted.
        """
        await self._topics.partitions(log.topic)
        leader = Partition(log.topic, log.partition)
        return await self._cluster.call(lambda n: m.DescribeLog(n, log), m.LogRange, leader)

    async def read(self, log: m.LogName, start: m.LogPoint, max_bytes: int) -> bytes:
        """Return one or more whole records from `start`.

        Raises:
            NotFound: the topic was deleted.
            Conflict: the log no longer contains `start`.
        """
        data = b""

        def ask(request: int) -> m.Message:
            return m.ReadLog(request, log, start, max_bytes, len(data))

        while True:
            page = await self._cluster.call(ask, m.LogPage, Partition(log.topic, log.partition))
            data += _nonempty(page.data)
            if len(data) >= page.total:
                return data

    async def _metadata_page(self, version: int | None, skip: int) -> m.MetadataPage:
        return await self._cluster.call(lambda n: m.ReadMetadata(n, version, skip), m.MetadataPage)


def _nonempty(data: memoryview) -> memoryview:
    if not data:
        raise ProtocolError("the node sent an empty page")
    return data
