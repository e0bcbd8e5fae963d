"""Readable descriptions of log records, for `chronos log dump`."""

import struct
from typing import Any

from msgspec.structs import asdict

from chronosdb.node.partition.stored import producer_records, records, relay_records
from chronosdb.node.partition.stored.attempts import ENDINGS, Attempts, read_attempts
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.hiding import read_hidden
from chronosdb.node.partition.stored.keep import read_keep
from chronosdb.node.partition.stored.log_time import read_corrections
from chronosdb.node.partition.stored.records import Kind, SettleReason
from chronosdb.sched import Cursor
from chronosdb.wal import Record
from chronosdb.wire.effects import Verb
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.unreadable import UNREADABLE


def describe(record: Record) -> dict[str, Any]:
    """Describe a record's kind and contents as a JSON-compatible dict."""
    kinds = (
        _describe_events,
        _describe_control,
        _describe_roster,
        _describe_loans,
        _describe_outcome,
        _describe_atomic,
        _describe_kafka,
        _describe_clock,
    )
    try:
        details = next(filter(None, (kind(record) for kind in kinds)), None)
    except (*UNREADABLE, ValueError, struct.error, ChronosError) as error:
        return {"kind": f"unreadable ({record.kind})", "error": str(error)}
    return details or {"kind": f"unknown ({record.kind})"}


def _describe_clock(record: Record) -> dict[str, Any] | None:
    if record.kind != Kind.CLOCK:
        return None
    return {"kind": "clock", "corrections": [one._asdict() for one in read_corrections(record)]}


def _describe_events(record: Record) -> dict[str, Any] | None:
    match record.kind:
        case Kind.PUBLISH:
            batch = records.read_batch(record)
            ids = [i.decode(errors="replace") for i in batch.ids()]
            return {
                "kind": "publish",
                "events": [
                    {"offset": record.offset + n, "message_id": ids[n], "schedule_ts": batch.due[n]}
                    for n in range(batch.count)
                ],
            }
        case Kind.FIRE:
            return {"kind": "fire", "offsets": records.read_due(record).offsets.tolist()}
        case Kind.CANCEL:
            return {"kind": "cancel", "offsets": records.read_cancel(record).tolist()}
        case Kind.MOVE:
            due = records.read_due(record)
            rows = zip(due.offsets.tolist(), due.due_ms.tolist(), strict=True)
            return {"kind": "move", "events": [{"offset": o, "schedule_ts": t} for o, t in rows]}
        case Kind.CARRY:
            carry = Carry(record)
            return {"kind": "carry", "events": _carried(carry)}
    return None


def _describe_settle(body: records.Settle) -> dict[str, Any]:
    if body.reason == records.STOP_REQUEST:
        return {"kind": "stop", "group": body.group, "runs": body.pairs, "user": body.user}
    reason = SettleReason(body.reason).name.lower()
    return {"kind": "settle", "group": body.group, "reason": reason, "runs": body.pairs}


def _describe_control(record: Record) -> dict[str, Any] | None:
    match record.kind:
        case Kind.SETTLE:
            return _describe_settle(records.read_settle(record))
        case Kind.RETRY | Kind.RERUN:
            retries = records.read_retries(record)
            rows = [row._asdict() for row in retries.rows]
            return {"kind": Kind(record.kind).name.lower(), "group": retries.group, "retries": rows}
        case Kind.GROUP:
            created = records.read_group(record)
            return {"kind": "group", "group": created.group, "start": created.start}
        case Kind.GROUPS:
            snapshots = records.read_groups(record)
            return {
                "kind": "groups",
                "groups": [_describe_group(snapshot) for snapshot in snapshots],
            }
        case Kind.EPOCH:
            return {"kind": "epoch", "node_id": records.read_epoch(record).node_id}
    return {"kind": "seal"} if record.kind == Kind.SEAL else None


def _describe_roster(record: Record) -> dict[str, Any] | None:
    if record.kind != Kind.ROSTER:
        return None
    change = records.read_roster(record)
    return {
        "kind": "roster",
        "group": change.group,
        "added": change.added.hex(" ", 8).split(),
        "removed": change.removed.hex(" ", 8).split(),
        "leased": change.handover and records.unpack_runs(change.handover.runs),
    }


def _describe_loans(record: Record) -> dict[str, Any] | None:
    if record.kind != Kind.LOANS:
        return None
    change = records.read_loans(record)
    return {
        "kind": "loans",
        "group": change.group,
        "parent": change.parent,
        "lent": records.unpack_runs(change.lent),
        "ends": [end._asdict() for end in change.ends],
    }


def _describe_outcome(record: Record) -> dict[str, Any] | None:  # noqa: PLR0911 - one per kind
    match record.kind:
        case Kind.KEEP:
            body = read_keep(record)
            rows = zip(body.rows.positions.tolist(), body.rows.offsets.tolist(), strict=True)
            events = [{"position": position, "offset": offset} for position, offset in rows]
            return {"kind": "keep", "start": body.start, "stop": body.stop, "events": events}
        case Kind.HIDE:
            partitions, moved, fired = read_hidden(record)
            counts = {"events": len(moved), "positions": len(fired)}
            return {"kind": "hide", "partitions": partitions, **counts}
        case Kind.START:
            return {"kind": "start", "position": records.read_log_start(record)}
        case Kind.ERASE:
            erasure = records.read_erasure(record)
            offsets = memoryview(erasure.offsets).cast("q").tolist()
            return {
                "kind": "erase",
                **asdict(erasure),
                "offsets": offsets,
                "copies": erasure.copies.hex(),
            }
        case Kind.WITHDRAW:
            return {"kind": "withdraw", "runs": records.unpack_runs(record.body)}
        case Kind.ATTEMPTS:
            return _attempts(read_attempts(record))
        case Kind.FAILURE:
            note = records.read_failure(record)
            return {
                "kind": "failure",
                **{name: value for name, value in asdict(note).items() if name != "result"},
                **({"result_bytes": len(note.result.encode())} if note.result else {}),
                "runs": records.unpack_runs(note.runs),
                "error": note.error and asdict(note.error),
                "worker": note.worker and asdict(note.worker),
            }
    return None


def _describe_atomic(record: Record) -> dict[str, Any] | None:
    match record.kind:
        case Kind.ATOMIC:
            return {"kind": "atomic", "parts": [describe(part) for part in records.parts(record)]}
        case Kind.RESULT:
            stored = records.read_result(record)
            return {"kind": "receipt", "token": stored.result_id.hex(), "result": stored.result}
        case Kind.ENQUEUE:
            entries = [_describe_entry(entry) for _, entry in relay_records.read_enqueue(record)]
            return {"kind": "enqueue", "entries": entries}
        case Kind.RECEIVED:
            serials = relay_records.read_received(record).items()
            return {"kind": "received", "sources": {log.hex(): list(at) for log, at in serials}}
        case Kind.RELAYED:
            target, serial = relay_records.read_relayed(record)
            return {"kind": "relayed", **asdict(target), "serial": list(serial)}
    return None


def _describe_kafka(record: Record) -> dict[str, Any] | None:
    match record.kind:
        case Kind.PRODUCERS:
            states = {
                key.hex(): one and asdict(one) | {"status": one.status.name.lower()}
                for key, one in producer_records.read_producers(record).items()
            }
            return {"kind": "producers", "producers": states}
        case Kind.HOLD:
            key, held = producer_records.read_hold(record)
            entries = [
                asdict(one.target) | asdict(one.offset) if one.offset else _describe_entry(one)
                for one in held
            ]
            return {"kind": "hold", "producer": key.hex(), "entries": entries}
    return None


def _describe_entry(entry: relay_records.Entry) -> dict[str, Any]:
    effects = [
        {"verb": Verb(verb).name.lower(), "message_id": message_id.decode(errors="replace")}
        for verb, message_id in zip(entry.verbs, entry.effects.batch.ids(), strict=True)
    ]
    return {**asdict(entry.target), "effects": effects}


def _carried(carry: Carry) -> list[dict[str, Any]]:
    columns = (
        carry.offsets.tolist(),
        carry.batch.ids(),
        carry.due_ms.tolist(),
        carry.pending.tolist(),
    )
    return [
        {
            "offset": offset,
            "message_id": message_id.decode(errors="replace"),
            "schedule_ts": due_ms,
            "pending": pending,
        }
        for offset, message_id, due_ms, pending in zip(*columns, strict=True)
    ]


def _describe_group(snapshot: records.GroupSnapshot) -> dict[str, Any]:
    cursor = Cursor.from_bytes(snapshot.cursor)
    return {
        "group": snapshot.retries.group,
        "settled_below": cursor.low,
        "settled_above": list(cursor.above()),
        "retries": [row._asdict() for row in snapshot.retries.rows],
    }


def _attempts(body: Attempts) -> dict[str, Any]:
    rows = [
        row._asdict() | {"ending": ENDINGS[row.ending], "worker": worker and asdict(worker)}
        for worker, row in body.rows()
    ]
    return {"kind": "attempts", "group": body.group, "attempts": rows}
