"""The node's side of a backup: serves the metadata and committed log records.

A backup does not hold back retention. Disk reads, checksums and encoding are steps of heavy work.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import Final

import trio
from msgspec.structs import replace

from chronosdb.node.backup.manifest import ORIGIN, log_point
from chronosdb.node.broker.broker import Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.runtime.scheduling.heavy_work import HeavyWork
from chronosdb.raft.offline import encode_view
from chronosdb.wal import CorruptRecord, Log, OutOfRange
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict, NotFound, Overloaded

_PAGE_BYTES: Final = 2 * 1024 * 1024
#: Worker threads that all backups share; the others stay free for commits.
_THREADS: Final = 2
_COMMIT_S: Final = 2.0
_POLL_S: Final = 0.005


class Exporter:
    """Answers the backup requests of all connections of one node."""

    def __init__(
        self, cluster_id: str, metadata: Metadata, broker: Broker, heavy: HeavyWork
    ) -> None:
        self._cluster_id = cluster_id
        self._metadata = metadata
        self._broker = broker
        self._heavy = heavy
        self._limiter = trio.CapacityLimiter(_THREADS)
        #: The version and bytes of the metadata image that is being sent.
        self._image: tuple[int, bytes] | None = None

    async def read_metadata(self, request: m.ReadMetadata) -> m.MetadataPage:
        """Return a page of a serialized metadata snapshot; raise Conflict if it has expired."""
        if request.version is None:
            # A standalone node needs no read barrier, and on a full disk could not write one.
            view = await self._metadata.read() if self._broker.addresses() else self._metadata.view
            self._image = view.version, await self._in_thread(lambda: encode_view(view))
        elif self._image is None or self._image[0] != request.version:
            raise Conflict(f"metadata snapshot {request.version} has expired; request a new one")
        version, image = self._image
        if request.skip + _PAGE_BYTES >= len(image):
            self._image = None
        page = _page(image, request.skip)
        return m.MetadataPage(request.request, self._cluster_id, version, len(image), page)

    async def describe_log(self, request: m.DescribeLog) -> m.LogRange:
        """Return the committed range of a partition's log."""
        name = request.log
        await self._check_topic(name)
        if self._broker.unused(name.topic, name.partition):
            return m.LogRange(request.request, ORIGIN, ORIGIN, "")
        await self._broker.ensure_open(name.topic, name.partition)
        await self._wait_for_acknowledged(name)
        partition = self._leader(name)
        history = partition.history()
        # Read together: records that retention carried forward before `start` moved are below the end.
        start = history.log.segments()[0].start
        end_lsn = history.end_lsn
        epoch = history.state.epoch
        digest = _redrive_digest(partition)
        if request.pause_ms is not None:
            partition.relay_gate.pause(request.pause_ms)
        relays = f"{epoch}-{partition.relay_gate.steps}" if history.state.outbox.is_used else ""
        try:
            end = await self._in_thread(lambda: history.log.point(end_lsn))
        except OutOfRange as error:
            raise Overloaded(f"the log changed while it was read ({error}); try again") from None
        return m.LogRange(
            request.request, log_point(start, 0), log_point(end, epoch), digest, relays
        )

    async def read_log(self, request: m.ReadLog) -> m.LogPage:
        """Return a page of committed log records."""
        await self._check_topic(request.log)
        history = self._leader(request.log).history()
        end_lsn = history.end_lsn
        data = await self._in_thread(lambda: _read_records(history.log, request, end_lsn))
        return m.LogPage(request.request, len(data), _page(data, request.skip))

    async def _wait_for_acknowledged(self, name: m.LogName) -> None:
        """Wait until the events that were acknowledged with `acks=leader` are committed too."""
        lsn = self._leader(name).early_ack_lsn
        deadline_s = trio.current_time() + _COMMIT_S
        while self._leader(name).applied_lsn < lsn:
            if trio.current_time() > deadline_s:
                raise Overloaded(
                    "events that were acknowledged with acks=leader have not reached a quorum of"
                    " replicas; see `chronos cluster status`"
                )
            await trio.sleep(_POLL_S)

    async def _check_topic(self, name: m.LogName) -> None:
        def check() -> None:
            if self._broker.topic(name.topic).id != name.topic_id:
                details = {"topic_id": name.topic_id}
                raise NotFound(
                    f"topic {name.topic!r} was deleted and re-created during the backup",
                    details=details,
                )

        await self._broker.lookup(check)

    def _leader(self, name: m.LogName) -> Partition:
        return self._broker.partition(name.topic, name.partition)

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        async with self._limiter:
            return await self._heavy.run(work)


def _page(data: bytes, skip: int) -> memoryview:
    return memoryview(data)[skip : skip + _PAGE_BYTES]


def _redrive_digest(partition: Partition) -> str:
    group = partition.groups.get(m.REDRIVE_GROUP)
    if group is None:
        return ""
    return f"{group.since_ms}-{blake2b(group.cursor.to_bytes(), digest_size=16).hexdigest()}"


def _read_records(log: Log, request: m.ReadLog, end_lsn: int) -> bytes:
    """Read a page of committed log records for a backup.

    Raises Conflict if the log has no committed record matching the requested starting point.
    """
    lsn = request.start.lsn
    try:
        if lsn < end_lsn and _contains(log, request.start):
            return log.raw(lsn, min(request.max_bytes, _PAGE_BYTES), end_lsn)
    except OutOfRange:
        pass
    raise Conflict(
        f"cannot back up the log from lsn {lsn}: retention has deleted those records, or the log"
        " no longer matches the earlier backup"
    )


def _contains(log: Log, point: m.LogPoint) -> bool:
    try:
        # First, because other reads take an lsn inside a record for corruption, and start a repair.
        epoch = log.epoch_before(point.lsn)
    except CorruptRecord:
        return False
    if not (epoch and point.epoch):  # It is unknown at the start of a log.
        point = replace(point, epoch=epoch)
    return log_point(log.point(point.lsn), epoch) == point
