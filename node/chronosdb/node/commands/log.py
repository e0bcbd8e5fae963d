"""`chronos log`: read partition logs on disk, even while a node runs, and replay a journal."""

from collections.abc import Callable, Collection, Iterator
from contextlib import closing
from dataclasses import asdict
from itertools import islice
from pathlib import PurePath
from posixpath import abspath
from typing import Any, Final

import click

from chronosdb.client import Client
from chronosdb.client.cli.context import App, Group, pass_app
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.output import counted, json_line
from chronosdb.client.cli.values import bytes_fields, bytes_text, format_time
from chronosdb.node.datadir.bootstrap import bootstrap_record_path
from chronosdb.node.integrity.journal import inspect_journal
from chronosdb.node.integrity.quarantine import (
    ASIDE,
    Manifest,
    is_republished,
    mark_republished,
    read_manifest,
)
from chronosdb.node.integrity.republish import Report, Republisher
from chronosdb.node.integrity.standalone import StandaloneGuard
from chronosdb.node.integrity.watermarks import Mark, read_marks, synced_logs
from chronosdb.node.partition.erasing.remover import TAIL
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import is_being_removed
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.describe import describe
from chronosdb.raft import RaftError
from chronosdb.wal import (
    DataDir,
    Disk,
    Gap,
    LevelKV,
    Log,
    LogCorrupt,
    LogOptions,
    OsDisk,
    Record,
    VerifyReport,
    WalError,
    layout,
    verify,
    with_journal,
)
from chronosdb.wal.journal_replay import JournalContent

#: Maximum depth of a log in a data directory: [worker-<n>/]partitions/<topic id>-<partition>.
_DEPTH_MAX: Final = 3
#: Skipped: the file system creates it at a volume's root, and only root can read it.
_LOST_AND_FOUND: Final = "lost+found"

_DIRECTORY: Final = click.Path(exists=True, file_okay=False)


@click.group(cls=Group)
def log() -> None:
    """Verify, print and republish partition logs on disk."""


@log.command("verify")
@click.argument("directory", metavar="DIR", type=_DIRECTORY)
@pass_app
def verify_logs(app: App, directory: str) -> None:
    """Check every byte of the logs under DIR for corruption.

    Exits with code 1 if a log or the commit journal is damaged or missing. The metadata is not
    checked. If the node is running, a write in progress may be reported as torn bytes.
    """
    damaged_journals: list[str] = []
    disk = _journaled_disk(damaged_journals.append)
    if missing := _missing_logs(disk, DataDir(directory)):
        raise Failure(
            f"no segments are left of the logs {', '.join(missing)}, which held records; unless"
            " their topics were just deleted, put the files back or restore a backup"
        )
    logs = _logs_or_fail(disk, directory)
    sizes = {path: _log_bytes(disk, path) for path in logs}
    reports: list[VerifyReport] = []
    with app.output.progress("verifying", sum(sizes.values())) as advance:
        for path in logs:
            report = _verify(disk, path)
            if report is not None:
                reports.append(report)
            advance(sizes[path], path)
    for report in reports:
        if app.json:
            app.output.json({**asdict(report), "ok": report.ok})
        else:
            app.output.text(str(report).splitlines())
    corrupt = [report.directory for report in reports if not report.ok]
    problems = [f"corruption in {len(corrupt)} of {counted(len(logs), 'log')}"] if corrupt else []
    advice = "restore from a replica or backup"
    if not damaged_journals and all(ASIDE in PurePath(path).name for path in corrupt):
        advice = (
            "only quarantined copies are damaged, which the node no longer uses: delete them,"
            ' unless "chronos cluster status" asks you to republish their events first'
        )
    if problems := problems + damaged_journals:
        raise Failure(f"{'; '.join(problems)}; {advice}")


@log.command()
@click.argument("directory", metavar="DIR", type=_DIRECTORY)
@click.option(
    "--from-offset",
    type=click.IntRange(min=0),
    help="Start at the record that contains this event offset.",
)
@click.option("--limit", type=click.IntRange(min=1), help="Print at most this many records.")
@click.option("--payload", is_flag=True, help="Show the payload of each event as well.")
@pass_app
def dump(
    app: App, directory: str, from_offset: int | None, limit: int | None, *, payload: bool
) -> None:
    """Print the records of the log in DIR, one per line."""
    disk = _journaled_disk(app.output.note)
    path = _one_log(disk, directory)
    as_line = json_line if app.json else _as_text
    try:
        for record in islice(_scan(disk, path, from_offset), limit):
            app.output.text([as_line(_described(record, payload=payload, text=not app.json))])
    except WalError as error:
        raise Failure(f'{error}; run "chronos log verify {path}" for details') from None


@log.command()
@click.argument("directory", metavar="DIR", type=_DIRECTORY)
@click.option(
    "--topic",
    help="Topic to publish to. Defaults to the topic recorded when the log was quarantined.",
)
@pass_app
def republish(app: App, directory: str, topic: str | None) -> None:
    """Republish the events of quarantined logs.

    A node quarantines (sets aside) a log that may hold events which the cluster lost, and raises an
    alert until they are republished. DIR is one such log, or a data directory to process them all.
    The node may be running. Events keep their ids, keys, headers and due times; lost cancellations
    and reschedules are reapplied. It is safe to rerun after an interruption. Exits with code 1 if
    the cluster rejects an event, or if damaged records had to be skipped.
    """
    disk = _journaled_disk(app.output.note)
    chosen = _to_republish(disk, directory, topic)
    if not chosen and not app.json:
        app.output.text([f"no quarantined log in {directory} awaits republishing"])
    rejected = 0
    for path, manifest in chosen.items():
        target = topic or manifest.topic
        if not target:
            raise click.UsageError(
                f"the topic of log {path} is unknown: rerun with that path and --topic."
            )
        try:
            report = _republish(app, disk, path, target, manifest.from_lsn)
            if not report.rejected and read_manifest(disk, path) is not None:
                mark_republished(disk, path)
        except WalError as error:
            raise Failure(f"cannot finish republishing {path}: {error}") from None
        rejected += report.rejected
        if app.json:
            app.output.json({"directory": path, "topic": target, **asdict(report)})
        else:
            summary = _summary(path, target, report)
            app.output.text([summary, *(f"  rejected: {reason}" for reason in report.reasons)])
    if rejected:
        raise Failure(
            f"{counted(rejected, 'event')} rejected by the cluster; inspect the log with"
            " `chronos log dump --payload`. To give up on these events and clear the node's alert,"
            " move the quarantined log out of the data directory"
        )


@log.command()
@click.argument("directory", metavar="DATA_DIR", type=_DIRECTORY)
@click.option(
    "--accept-loss",
    is_flag=True,
    help="Keep what a damaged journal or a shortened log still holds, and give up the rest.",
)
@pass_app
def replay(app: App, directory: str, *, accept_loss: bool) -> None:
    """Move the journal of a stopped standalone node into its logs.

    A node does this when it starts, but refuses to start if its journal is damaged, or a log or the
    metadata has lost its end. --accept-loss lets it start without those events, acks and changes. A
    cluster node or worker starts anyway and restores its replicas from the others. A partition
    without another replica then waits for `chronos cluster transfer --unclean`.
    """
    disk = OsDisk()
    data_dir = DataDir(directory)
    if not disk.exists(data_dir.partitions) or disk.exists(bootstrap_record_path(data_dir)):
        raise Failure(
            f"{directory} is not the data directory of a standalone node without workers; other"
            " nodes replay even a damaged journal when they start"
        )

    def note_loss(_logs: Collection[str], why: str) -> None:
        app.output.note(f"acknowledged records may be lost: {why}")

    try:
        lock = disk.lock(data_dir.lock)
        try:
            guard = StandaloneGuard(disk, data_dir)
            count = guard.replay_journal(note_loss if accept_loss else None)
            if accept_loss:
                with closing(LevelKV.open_or_rebuild(data_dir.views)) as views:
                    for why in guard.accept_loss(views):
                        note_loss((), why)
        finally:
            lock.release()
    except (WalError, RaftError) as error:
        raise Failure(str(error)) from None
    if app.json:
        app.output.json({"directory": directory, "logs": count})
    else:
        app.output.text([f"replayed the journal into {counted(count, 'log')}"])


def _to_republish(disk: Disk, directory: str, topic: str | None) -> dict[str, Manifest]:
    logs = _logs_or_fail(disk, directory)
    if logs == [directory]:
        return {directory: read_manifest(disk, directory) or Manifest("", 0, 0)}
    if topic is not None:
        raise click.UsageError("--topic needs the directory of one log, not a data directory.")
    found = {path: read_manifest(disk, path) for path in logs if ASIDE in path.rpartition("/")[2]}
    return {path: one for path, one in found.items() if one and not is_republished(disk, path)}


def _summary(path: str, topic: str, report: Report) -> str:
    return (
        f"{path}: {counted(report.published, 'event')} republished to {topic},"
        f" {report.duplicates:,} already there, {report.changed:,} cancelled or rescheduled"
    )


def _republish(app: App, disk: Disk, path: str, topic: str, from_lsn: int) -> Report:
    async def run(client: Client) -> tuple[Report, set[Gap]]:
        republisher = Republisher(client, topic, reader, from_lsn)
        return await republisher.run(lambda nbytes: advance(nbytes, "")), republisher.gaps

    reader = Log.open(disk, path, LogOptions(), log_id=None, writable=False)
    try:
        with app.output.progress("republishing", reader.end_lsn - reader.start_lsn) as advance:
            report, gaps = app.run(run)
        if gaps:
            raise Failure(
                f"{_summary(path, topic, report)}, {report.rejected:,} rejected. That is all but"
                f" {counted(len(gaps), 'damaged range')} of the log, whose events, cancels and"
                f" reschedules are lost; see `chronos log verify {path}`"
            )
        if reader.recovery.corruption:
            raise LogCorrupt(reader.recovery)
    finally:
        reader.close()
    return report


def find_logs(disk: Disk, directory: str, depth: int = _DEPTH_MAX) -> list[str]:
    """Return the directories at or below `directory` that hold segments, sorted by name."""
    try:
        names = sorted(set(disk.listdir(directory)) - {_LOST_AND_FOUND})
    except NotADirectoryError:
        return []
    if any(layout.segment_base(name) is not None for name in names):
        return [directory]
    if disk.exists(DataDir(directory).partitions):
        journal = DataDir(directory).journal
        names = [name for name in names if not layout.join(directory, name).startswith(journal)]
    if depth == 0:
        return []
    inner = (find_logs(disk, layout.join(directory, name), depth - 1) for name in names)
    return [path for paths in inner for path in paths]


def find_live_logs(disk: Disk, directory: str) -> list[str]:
    """Return the log directories in use, omitting quarantined logs and copies of truncated data."""
    names = {path: path.rpartition("/")[2] for path in find_logs(disk, directory)}
    return [path for path, name in names.items() if ASIDE not in name and TAIL not in name]


def _journaled_disk(on_damage: Callable[[str], None]) -> Disk:
    """Return a disk whose logs include their journal's records; report each damaged journal."""

    def read(disk: Disk, data_dir: DataDir) -> JournalContent:
        content = inspect_journal(disk, data_dir)
        if content.damage:
            on_damage(
                f"the journal in {data_dir.journal} is damaged ({content.damage}), so the logs may"
                " lack their last records"
            )
        return content

    return with_journal(OsDisk(), read)


def _logs_or_fail(disk: Disk, directory: str) -> list[str]:
    logs = find_logs(disk, directory)
    if not logs:
        raise Failure(f"there is no log in {directory}", Exit.NOT_FOUND)
    return logs


def _one_log(disk: Disk, directory: str) -> str:
    logs = _logs_or_fail(disk, directory)
    if len(logs) > 1:
        raise click.UsageError(
            f"{directory} holds {counted(len(logs), 'log')}; name one: {', '.join(logs)}."
        )
    return logs[0]


def _log_bytes(disk: Disk, directory: str) -> int:
    names = [name for name in disk.listdir(directory) if layout.segment_base(name) is not None]
    return sum(disk.size(layout.join(directory, name)) for name in names)


def _verify(disk: Disk, directory: str) -> VerifyReport | None:
    """Verify one log. Return None if a running node is deleting it or has deleted it."""
    names: list[str] = []
    try:
        names = disk.listdir(directory)
        synced_lsn = _synced_lsn(disk, directory)
        report = verify(disk, directory, durable_lsn=synced_lsn)
        if not report.ok and _synced_lsn(disk, directory) < synced_lsn:
            return _verify(disk, directory)  # A running follower has truncated the log on purpose.
    except (WalError, FileNotFoundError) as error:
        if is_being_removed(disk, directory):
            return None
        if isinstance(error, WalError):
            raise Failure(str(error)) from None
        if disk.listdir(directory) == names:
            raise
        # A running node deleted old segments during the check; verify the remaining ones.
        return _verify(disk, directory)
    return report if report.ok or not is_being_removed(disk, directory) else None


def _missing_logs(disk: Disk, data_dir: DataDir) -> list[str]:
    """Name the logs of a standalone node that have a watermark, but no segment."""
    if disk.exists(bootstrap_record_path(data_dir)):
        return []
    names = [PartitionId.of_log_id(i).directory for i in synced_logs(disk, data_dir.watermarks)]
    paths = {name: data_dir.partition(name) for name in sorted(names)}
    return [
        name
        for name, path in paths.items()
        if not disk.exists(path)
        or not (is_being_removed(disk, path) or any(n.endswith(".log") for n in disk.listdir(path)))
    ]


def _synced_lsn(disk: Disk, directory: str) -> int:
    """Return how far its node's watermark file says that a log was synced; 0 if it does not say."""
    partitions, _, name = abspath(directory).rpartition("/")
    data_dir = DataDir(layout.parent(partitions))
    identity = PartitionId.of_directory(name)
    if identity is None or data_dir.partitions != partitions:
        return 0
    return read_marks(disk, data_dir.watermarks, identity.log_id).get(Mark.SYNCED_LSN, 0)


def _scan(disk: Disk, directory: str, from_offset: int | None) -> Iterator[Record]:
    reader = Log.open(disk, directory, LogOptions(), log_id=None, writable=False)
    try:
        start = None if from_offset is None else reader.at_offset(from_offset).lsn
        yield from reader.scan(start)
        if reader.recovery.corruption:
            # The scan stopped before corruption that was detected when the log was opened.
            raise LogCorrupt(reader.recovery)
    finally:
        reader.close()


def _described(record: Record, *, payload: bool, text: bool) -> dict[str, Any]:
    """Return a record's header and body fields in display order."""
    body = describe(record)
    if payload and record.offsets and "error" not in body:
        batch = records.read_batch(record)
        for i, event in enumerate(body.get("parts", [body])[0]["events"]):
            raw = batch.payload(i)
            event.update({"payload": bytes_text(raw)} if text else bytes_fields("payload", raw))
    return {
        "lsn": record.lsn,
        "ts_ms": record.ts_ms,
        "kind": body.pop("kind"),
        "epoch": record.epoch,
        "offset": record.offset,
        "position": record.position,
        **body,
    }


def _as_text(described: dict[str, Any]) -> str:
    time = format_time(described.pop("ts_ms"))
    kind = described.pop("kind")
    return f"{described.pop('lsn'):>10}  {time}  {kind:<8} {json_line(described)}"
