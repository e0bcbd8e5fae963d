"""Dump a stopped node's log records as history lines.

The dump reads only the files, uses no views and changes nothing. It shares only record decoding
with the node.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from chronosdb.node.commands.log import find_live_logs
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.log_time import LogTime
from chronosdb.node.partition.stored.records import Kind
from chronosdb.sched import Cursor
from chronosdb.wal import (
    CorruptRecord,
    DataDir,
    Disk,
    Log,
    LogOptions,
    Record,
    verify,
    with_journal,
)
from chronosdb.wire import EventBatch
from chronosdb.wire.batch import EXPIRES, RELATIVE
from chronosdb.wire.letters import FailureInfo, split_failure_info
from chronosdb.wire.meta import decode_meta
from tests.proof.history import Recorder, content_of
from tests.proof.metadata_view import metadata_view

_OPTIONS: Final = LogOptions()
#: Each replica rewrites the logs of the topics of `keys.py` in its own time. The simulation's topic
#: "entrances" has clients that the history does not record, and its own checks.
UNDUMPED_TOPICS: Final = frozenset({"people", "people.dlq", "balances", "entrances", "growing"})
#: Transactions, erasures and compactions are judged by their effects, not by these records. FAILURE and
#: ATTEMPTS change no delivery, and ROSTER and LOANS are judged by the second starts that they prevent.
_BOOKKEEPING: Final = {
    Kind.ERASE,
    Kind.KEEP,
    Kind.FAILURE,
    Kind.RESULT,
    Kind.ENQUEUE,
    Kind.RECEIVED,
    Kind.RELAYED,
    Kind.ROSTER,
    Kind.LOANS,
    Kind.ATTEMPTS,
    Kind.SEAL,
    Kind.CLOCK,
    Kind.HIDE,  # Only in what is left of a deleted topic, since split ones are not dumped.
}


def dump(
    recorder: Recorder, disk: Disk, data_dir: str, topics: Mapping[int, str] | None = None
) -> None:
    """Record all logs in `data_dir` as "log" observations.

    The node must be stopped. By default, topic names come from the metadata in `data_dir`.
    """
    if topics is None:
        topics = topic_names(disk, data_dir)
    for directory in find_live_logs(disk, DataDir(data_dir).partitions):
        topic_id, partition = directory.rpartition("/")[2].split("-")
        topic = topics.get(int(topic_id), f"deleted {topic_id}")
        if topic not in UNDUMPED_TOPICS and not topic.startswith("brief-"):
            dump_log(recorder, disk, directory, topic, int(partition))


def dump_log(recorder: Recorder, disk: Disk, directory: str, topic: str, partition: int) -> None:
    """Record one log as "log" observations. The log must have no writer."""
    for line in _lines(with_journal(disk), directory):
        recorder.saw("log", {"topic": topic, "partition": partition, **line})


def topic_names(disk: Disk, data_dir: str) -> dict[int, str]:
    """Return the topic names by topic id."""
    return {topic.id: topic.name for topic in metadata_view(disk, data_dir).topics.values()}


def _lines(disk: Disk, directory: str) -> Iterator[dict[str, Any]]:
    problems = [str(problem) for problem in verify(disk, directory).problems]
    log = Log.open(disk, directory, _OPTIONS, log_id=None, writable=False)
    times = LogTime.of_log(log)
    for line in _records(log, problems):
        yield _by_clock(line, times)


def _by_clock(line: dict[str, Any], times: LogTime) -> dict[str, Any]:
    """Replace each log time with the highest time that the clock had shown, which never decreases."""

    def peak(log_ms: int) -> int:
        before = [one.log_ms - 1 for one in times.corrections if one.log_ms <= log_ms]
        return max(map(times.to_clock, [*before, log_ms]))

    if not times.corrections:
        return line
    line["ts_ms"] = peak(line["ts_ms"])
    for name in line.keys() & {"published_ms", "since_ms"}:
        line[name] = list(map(peak, line[name]))
    if line["what"] == "end":
        line["repeated"] = [(times.to_clock(ms), peak(ms)) for ms, _ in times.corrections]
    return line


def _records(log: Log, problems: list[str]) -> Iterator[dict[str, Any]]:
    began = False
    try:
        for record in records.flatten(log.scan()):
            if not began:
                began = True
                yield _point("begin", record.offset, record.position, record.ts_ms)
            if record.kind not in _BOOKKEEPING:
                yield {"ts_ms": record.ts_ms, **_BODIES[Kind(record.kind)](record)}
    except CorruptRecord:
        assert problems
    finally:
        log.close()
    end = _point("end", log.next_offset, log.next_position, log.last_ts_ms)
    yield {**end, "problems": problems} if problems else end


def _point(what: str, offset: int, position: int, ts_ms: int) -> dict[str, Any]:
    return {"what": what, "ts_ms": ts_ms, "offset": offset, "position": position}


def _publish(record: Record) -> dict[str, Any]:
    batch = records.read_batch(record)
    return {"what": "publish", "first": record.offset, **_events(batch)}


def _events(batch: EventBatch) -> dict[str, Any]:
    parted = [split_failure_info(batch.meta(i)) for i in range(batch.count)]
    columns: dict[str, Any] = {
        "id": [message_id.decode(errors="backslashreplace") for message_id in batch.ids()],
        "due": batch.due.tolist(),
        "content": [
            content_of(batch.key(i), decode_meta(meta), batch.payload(i))
            for i, (_, meta) in enumerate(parted)
        ],
    }
    if any(flag & RELATIVE for flag in batch.flags):
        columns["relative"] = [flag & RELATIVE for flag in batch.flags]
    if any(flag & EXPIRES for flag in batch.flags):
        columns["expires"] = [batch.expires(i) for i in range(batch.count)]
    if any(facts for facts, _ in parted):
        columns["letter"] = [_letter(facts) for facts, _ in parted]
    return columns


def _letter(facts: FailureInfo | None) -> dict[str, Any] | None:
    """Return the fields that identify a dead letter's original event."""
    return None if facts is None else msgspec.structs.asdict(facts)


def _fire(record: Record) -> dict[str, Any]:
    return {"what": "fire", "first": record.position, **_due(record)}


def _move(record: Record) -> dict[str, Any]:
    return {"what": "move", **_due(record)}


def _due(record: Record) -> dict[str, Any]:
    due = records.read_due(record)
    return {"offset": due.offsets.tolist(), "due": due.due_ms.tolist()}


def _cancel(record: Record) -> dict[str, Any]:
    return {"what": "cancel", "offset": records.read_cancel(record).tolist()}


def _settle(record: Record) -> dict[str, Any]:
    body = records.read_settle(record)
    reason = records.SettleReason(body.reason).name.lower()
    return {"what": "settle", "group": body.group, "reason": reason, "runs": body.pairs}


def _withdraw(record: Record) -> dict[str, Any]:
    return {"what": "withdraw", "runs": records.unpack_runs(record.body)}


def _retry(record: Record) -> dict[str, Any]:
    body = records.read_retries(record)
    return {
        "what": "retry",
        "group": body.group,
        "position": [row.position for row in body.rows],
        "attempt": [row.attempt for row in body.rows],
    }


def _group(record: Record) -> dict[str, Any]:
    body = records.read_group(record)
    return {"what": "group", "group": body.group, "position": body.start}


def _carry(record: Record) -> dict[str, Any]:
    carry = Carry(record)
    published = [run.published_ms for run in carry.runs() for _ in range(run.size)]
    return {
        "what": "carry",
        "offset": carry.offsets.tolist(),
        "published_ms": published,
        "due_now": carry.due_ms.tolist(),
        "pending": carry.pending.astype(int).tolist(),
        "cancelled": carry.cancelled.astype(int).tolist(),
        **_events(carry.batch),
    }


def _groups(record: Record) -> dict[str, Any]:
    stands = records.read_groups(record)
    cursors = [Cursor.from_bytes(stand.cursor) for stand in stands]
    return {
        "what": "groups",
        "group": [stand.retries.group for stand in stands],
        "low": [cursor.low for cursor in cursors],
        "above": [list(cursor.above()) for cursor in cursors],
        "since_ms": [stand.since_ms for stand in stands],
    }


def _epoch(record: Record) -> dict[str, Any]:
    return {"what": "epoch", "epoch": record.epoch}


_BODIES: Final[dict[Kind, Callable[[Record], dict[str, Any]]]] = {
    Kind.PUBLISH: _publish,
    Kind.FIRE: _fire,
    Kind.SETTLE: _settle,
    Kind.WITHDRAW: _withdraw,
    Kind.RETRY: _retry,
    Kind.GROUP: _group,
    Kind.EPOCH: _epoch,
    Kind.CANCEL: _cancel,
    Kind.MOVE: _move,
    Kind.CARRY: _carry,
    Kind.GROUPS: _groups,
}
