"""Creates a backup: chooses where each log's copy will end, then copies the new records.

The chosen end points are called a *cut*. Retention may delete old records before they are copied.
It first rewrites any events that are still needed to the end of the log, beyond the cut. In that
case the backup chooses a later cut, and reuses what it has copied so far.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from chronosdb.client.backup_source import BackupSource
from chronosdb.node.backup.cut import Cut, read_metadata, take_cut, without_deleted_topics
from chronosdb.node.backup.errors import BackupError, CorruptBackup
from chronosdb.node.backup.manifest import Chunk, LogBackup, Manifest, log_point, wal_point
from chronosdb.node.backup.progress import Advance, Progress, no_progress
from chronosdb.node.backup.repository import Repository
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import ClusterView
from chronosdb.raft.offline import encode_view
from chronosdb.wal.copying import records_in
from chronosdb.wire.errors import Conflict, NotFound, Overloaded
from chronosdb.wire.messages import LogName, LogRange

DEFAULT_KEEP: Final = 7

_CHUNK_BYTES: Final = 16 * 1024 * 1024
#: An interrupted backup loses at most about this much of its work.
_RESUME_BYTES: Final = 128 * 1024 * 1024
#: This many small chunks in a row are copied again as one, which bounds the number of files.
_MERGE_CHUNKS: Final = 64
_ROUNDS: Final = 10


@dataclass(frozen=True, slots=True)
class Created:
    """The result of a backup."""

    manifest: Manifest
    view: ClusterView
    copied_bytes: int
    #: The numbers of the old backups that were deleted.
    pruned: list[int]
    warnings: list[str]


async def create_backup(
    env: Environment,
    source: BackupSource,
    directory: str,
    *,
    keep: int = DEFAULT_KEEP,
    quick: bool = False,
    progress: Progress = no_progress,
) -> Created:
    """Add a backup to a directory. `quick` skips the checksums of files from earlier backups.

    Raises:
        BackupError: the directory cannot be used for this cluster.
        ChronosError: the metadata or a partition cannot be read.
        DiskFull: the backup does not fit; earlier ones are intact.
    """
    cluster_id, image = await source.metadata()
    repository = Repository(env.disk, directory)
    with repository.writing():
        base = await env.threads.run(repository.base)
        if base is not None and base.cluster_id != cluster_id:
            raise BackupError(
                f"{directory} holds backups of cluster {base.cluster_id}, not of {cluster_id}:"
                " use a new directory"
            )
        await env.threads.run(repository.delete_unused_blobs)
        number = max(repository.numbers(), default=0) + 1
        draft = Manifest(number, cluster_id, 0, await env.threads.run(repository.write, image), ())
        copier = _Copier(env, source, repository, draft, progress)
        if base is not None:
            await copier.reuse(base, quick=quick)
        manifest, view = await copier.run()
        await env.threads.run(repository.commit, manifest)
        pruned = await env.threads.run(repository.prune, keep)
    return Created(manifest, view, copier.copied_bytes, pruned, copier.warnings)


class _Copier:
    """Copies each partition's log into the backup directory, up to a consistent set of end LSNs."""

    def __init__(
        self,
        env: Environment,
        source: BackupSource,
        repository: Repository,
        draft: Manifest,
        progress: Progress,
    ) -> None:
        self.copied_bytes = 0
        self.warnings: list[str] = []
        self._clock = env.clock
        self._threads = env.threads
        self._source = source
        self._repository = repository
        self._draft = draft
        self._progress = progress
        #: Invariant: the chunks of each are durable, consecutive and of one history.
        self._logs: dict[LogName, LogBackup] = {}
        self._resumable_bytes = 0

    async def reuse(self, base: Manifest, *, quick: bool) -> None:
        """Check the files of an earlier backup, and reuse them in the new backup.

        If a file is damaged, that file and all later files of the same log are not reused.
        """
        check = self._repository.check_size if quick else self._repository.read
        with self._progress("checking the previous backup", base.size) as advance:
            for log in base.logs:
                intact = []
                try:
                    for chunk in log.chunks:
                        await self._threads.run(check, chunk)
                        intact.append(chunk)
                        advance(chunk.size, _label(log.log))
                except CorruptBackup as error:
                    self.warnings.append(f"{error}; its records were copied again")
                self._logs[log.log] = replace(log, chunks=tuple(intact))

    async def run(self) -> tuple[Manifest, ClusterView]:
        """Copy a consistent snapshot of all logs; return the backup's manifest and metadata.

        Retries if retention or a topic change invalidates the snapshot.
        """
        for _ in range(_ROUNDS):
            created_ms = self._clock.now_ms()
            cut = await take_cut(self._source)
            view = None if cut is None else await self._copy_cut(cut)
            if view is not None:
                blob = await self._threads.run(self._repository.write, encode_view(view))
                logs = tuple(
                    x for x in self._logs.values() if x.chunks and x.log.topic in view.topics
                )
                return replace(self._draft, created_ms=created_ms, metadata=blob, logs=logs), view
        raise Overloaded(
            f"no consistent backup after {_ROUNDS} attempts: retention deletes records faster than"
            " they are copied, or topics or their leaders keep changing. Retry when the cluster"
            " is less busy"
        )

    async def _copy_cut(self, cut: Cut) -> ClusterView | None:
        """Copy the log ranges chosen for this backup, and return the matching metadata.

        Return None if a range is no longer available. The caller must then choose new ranges.
        """
        self._logs = {
            log: _reusable(log, self._logs.get(log), span) for log, span in cut.ranges.items()
        }
        total = sum(span.end.lsn - self._logs[log].end.lsn for log, span in cut.ranges.items())
        incomplete = set()
        with self._progress("copying", total) as advance:
            for log, span in cut.ranges.items():
                try:
                    await self._copy_log(log, span, advance)
                except NotFound:
                    incomplete.add(log.topic)
                except Conflict:
                    incomplete.add(log.topic)
                    await self._start_over(log, advance)
        if not incomplete:
            return cut.view
        view = without_deleted_topics(cut.view, await read_metadata(self._source))
        if incomplete & view.topics.keys():
            return None
        self.warnings += [
            f"topic {name} was deleted during the backup and is not in it"
            for name in sorted(cut.view.topics.keys() - view.topics.keys())
        ]
        return view

    async def _start_over(self, log: LogName, advance: Advance) -> None:
        """Discard the backup's progress for one log, and copy that log again from its start.

        Copying starts immediately, to give retention little time to delete more records.
        """
        with suppress(NotFound, Conflict):
            span = await self._source.describe(log)
            self._logs[log] = LogBackup(log, span.start, ())
            await self._copy_log(log, span, advance)

    async def _copy_log(self, log: LogName, span: LogRange, advance: Advance) -> None:
        """Copy the records in the range `span` that the backup does not have yet.

        Raises Conflict if retention has deleted these records, or if the partition's log no longer
        matches what was copied earlier.
        """
        end = self._logs[log].end
        while end.lsn < span.end.lsn:
            stop_lsn = min(span.end.lsn, end.lsn + _CHUNK_BYTES)
            pages = []
            while end.lsn < stop_lsn:
                page = await self._source.read(log, end, stop_lsn - end.lsn)
                last = records_in(page, wal_point(end), end.epoch)[-1]
                end = log_point(last.end, last.epoch)
                pages.append(page)
                advance(len(page), _label(log))
            blob = await self._threads.run(self._repository.write, b"".join(pages))
            await self._append(log, Chunk(blob.sha256, blob.size, end))
        if end != span.end:
            raise Conflict(f"the log of {_label(log)} no longer matches the backed-up records")

    async def _append(self, log: LogName, chunk: Chunk) -> None:
        self._logs[log] = replace(self._logs[log], chunks=(*self._logs[log].chunks, chunk))
        self.copied_bytes += chunk.size
        if self.copied_bytes - self._resumable_bytes >= _RESUME_BYTES:
            partial = replace(self._draft, logs=tuple(self._logs.values()))
            await self._threads.run(self._repository.save_partial, partial)
            self._resumable_bytes = self.copied_bytes


def _reusable(log: LogName, earlier: LogBackup | None, span: LogRange) -> LogBackup:
    """Select the files of an earlier backup that the new backup of this log can reuse.

    `span` is the range of the log that the new backup must cover.
    """
    known = () if earlier is None else earlier.chunks
    chunks = tuple(chunk for chunk in known if span.start.lsn < chunk.end.lsn <= span.end.lsn)
    if chunks and chunks[0].start_lsn > span.start.lsn:
        chunks = ()  # A new leader keeps more history than the previous one.
    last = chunks[-_MERGE_CHUNKS:]
    if len(last) == _MERGE_CHUNKS and sum(chunk.size for chunk in last) <= _CHUNK_BYTES:
        chunks = chunks[:-_MERGE_CHUNKS]
    return LogBackup(log, span.start, chunks)


def _label(log: LogName) -> str:
    return f"{log.topic}/{log.partition}"
