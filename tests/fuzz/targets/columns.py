"""Fuzz targets for event batches, headers, effects, and the columns in responses and acks."""

import struct
from collections.abc import Iterator
from itertools import pairwise
from random import Random
from types import SimpleNamespace
from typing import Any

import msgspec

from chronosdb.client.administration.dead_letters import _shown
from chronosdb.client.consuming.chunk import Chunk
from chronosdb.client.consuming.suspends import Suspends
from chronosdb.client.replay.event import ReplayChunk
from chronosdb.client.results import page_events
from chronosdb.common.dead_letters import redriven
from chronosdb.node.api.transactions import _decoded as decode_effects
from chronosdb.node.api.transactions import decode_leases
from chronosdb.node.partition.runs import decode_running, decode_runs
from chronosdb.wire import BatchBuilder, EventBatch, Row, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.effects import Effects, Terms, Verb, check_verbs, packed
from chronosdb.wire.errors import InvalidArgument, ProtocolError
from chronosdb.wire.letters import Selection
from chronosdb.wire.messages.replay import ReplayBy
from chronosdb.wire.meta import decode_meta, encode_meta
from tests.fuzz.samples import BATCH, FROM_SERVER, PLACE, ROWS
from tests.fuzz.target import Feature, Target, error_feature
from tests.fuzz.targets.wire import mutate_message

_FIXED = struct.Struct("<I")


def _rows(batch: EventBatch) -> list[Row]:
    return [
        Row(
            batch.message_id(i),
            batch.due[i],
            batch.key(i) or b"",
            batch.meta(i),
            batch.payload(i),
            batch.flags[i],
            batch.expires(i),
        )
        for i in range(batch.count)
    ]


def _batch(data: bytes) -> Feature:
    """Check that a batch is either rejected or fully readable and re-encoded identically."""
    try:
        batch = EventBatch(data)
    except ProtocolError as error:
        return error_feature(error)
    rows = _rows(batch)
    assert encode_batch(rows) == data
    assert [row.message_id for row in rows] == batch.ids()
    chosen = range(0, batch.count, 2)
    assert _rows(batch.select(chosen)) == rows[::2]
    assert _rows(batch.select(chosen[::-1])) == rows[::2][::-1]
    assert batch.with_due(batch.due.tobytes()).blob == data
    for i in range(min(batch.count, 8)):
        assert batch.same_content(i, batch, i)
        assert all(
            batch.same_content(i, batch, j) == batch.same_content(j, batch, i) for j in range(i)
        )
    try:
        batch.check_limits()
    except InvalidArgument as error:
        return error_feature(error)
    return min(batch.count, 5)


def _builder(data: bytes) -> Feature:
    """Check that joining batch slices equals encoding their rows. Byte 0 selects the slices."""
    cuts, *blobs = data[:1], *data[1:].split(b"|cut|")
    builder = BatchBuilder()
    expected = []
    for blob in blobs:
        try:
            batch = EventBatch(blob)
        except ProtocolError:
            continue
        start = (cuts[0] if cuts else 0) % (batch.count + 1)
        builder.add(batch, start, batch.count)
        expected += _rows(batch)[start:]
    if not expected:
        return None
    built = builder.build()
    assert built == encode_batch(expected)
    assert builder.count == len(expected)
    assert builder.nbytes == len(built)
    due = struct.pack(f"<{len(expected)}q", *range(len(expected)))
    assert [row.due_ms for row in _rows(EventBatch(builder.build(due)))] == [*range(len(expected))]
    return min(len(expected), 5), len(blobs) > 1


def _fix_up_batch(data: bytes, random: Random) -> bytes:
    """Build a structurally valid batch from pieces of `data`."""
    rows = [
        Row(
            data[at % (len(data) or 1) :][: random.choice((1, 4, 128, 130))],
            random.choice((0, -1, 2**62, 2**62 + 1, -(2**63))),
            data[: random.choice((0, 1, 3))],
            data[at:][: random.choice((0, 2))],
            data[:at],
            random.randrange(2),
            random.choice((None, None, 0, -(2**63), 2**62 + 1)),
        )
        for at in random.choices(range(20), k=random.randint(1, 6))
    ]
    return encode_batch([row for row in rows if len(row.message_id) < 256] or ROWS)


def _fix_up_builder(data: bytes, random: Random) -> bytes:
    parts = [_fix_up_batch(part, random) for part in data[1:].split(b"|cut|")]
    return data[:1] + b"|cut|".join(parts)


def _reply(data: bytes) -> Feature:
    """Check that the client rejects inconsistent response columns with a documented error."""
    try:
        message = m.decode_from_server(data)
        return type(message).__name__, _read(message)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ProtocolError) as error:
        return error_feature(error)


def _read(message: Any) -> int | None:
    match message:
        case m.Deliver():
            # Nothing is acked, and the machine is never suspended.
            suspends = Suspends(None, lambda: 0.0)
            attachment = SimpleNamespace(account=None, starts=None, age_s=0, suspends=suspends)
            attachment.connection = SimpleNamespace(received_s=0.0)
            attachment.permits = SimpleNamespace(renew=lambda _source, _until_s: None)
            chunk = Chunk(message, attachment)
            return min(
                5, len([chunk.positions[i] + chunk.attempts[i] for i in range(chunk.batch.count)])
            )
        case m.Replayed():
            by: ReplayBy = "fired" if message.fired else "scheduled"
            replayed = ReplayChunk(message, by, 0)
            places = [replayed.place_after(i, PLACE) for i in range(replayed.batch.count)]
            return min(5, len(places))
        case m.PendingPage():
            return min(5, len(page_events("pending", 0, message)))
        case m.DeadLettersPage():
            letters = Selection().of(message)
            return min(5, len([(_shown("t", 0, one), redriven("t", 0, one)) for one in letters]))
    return None


def _runs(data: bytes) -> Feature:
    """Check that an ack's position ranges are rejected, or kept whole."""
    try:
        runs = decode_runs(memoryview(data))
    except (ProtocolError, InvalidArgument) as error:
        return error_feature(error)
    assert all(0 <= start < stop for start, stop in runs)
    given = list(struct.iter_unpack("<qq", data))
    assert all(any(a <= start and stop <= b for a, b in runs) for start, stop in given)
    assert {n for run in runs for n in run} <= {n for run in given for n in run}
    return min(len(runs), 3)


def _leases(data: bytes) -> Feature:
    """Check that a resuming worker's or a transaction's leases are rejected, or whole and disjoint."""
    features = []
    for decode, layout in ((decode_running, "<4q"), (decode_leases, "<3q")):
        try:
            leases = decode(memoryview(data))
        except (ProtocolError, InvalidArgument) as error:
            features.append(error_feature(error))
            continue
        assert leases == sorted(struct.iter_unpack(layout, data))
        assert all(0 <= lease[0] < lease[1] for lease in leases)
        assert all(first[1] <= second[0] for first, second in pairwise(leases))
        features.append(min(len(leases), 3))
    return tuple(features)


def _effects(data: bytes) -> Feature:
    """Check that a transaction's verbs and rows are rejected, or lose only their terms."""
    verbs, _, blob = data.partition(b"|cut|")
    try:
        check_verbs(verbs)
        effects, longest_ms = decode_effects(m.TopicEffects("t", verbs, memoryview(blob)))
    except (ProtocolError, InvalidArgument) as error:
        return error_feature(error)
    plain, terms = effects.unpacked()
    assert longest_ms == max((one.max_wait_ms for one in terms.values()), default=0)
    assert max(plain.verbs) <= Verb.KEEP
    rows = enumerate(zip(plain.verbs, _rows(plain.batch), strict=True))
    again = [packed(Verb(verb), row, terms.get(i, Terms())) for i, (verb, row) in rows]
    batch = EventBatch(encode_batch([row for _, row in again]))
    repacked, same_terms = Effects(bytes(verb for verb, _ in again), batch).unpacked()
    assert _rows(repacked.batch) == _rows(plain.batch)
    assert same_terms == {i: one for i, one in terms.items() if one != Terms()}
    return frozenset(verbs)


def _fix_up_effects(data: bytes, random: Random) -> bytes:
    blob = _fix_up_batch(data.partition(b"|cut|")[2], random)
    return bytes(random.choices(list(Verb), k=EventBatch(blob).count)) + b"|cut|" + blob


def _effect_seeds() -> Iterator[bytes]:
    row = Row(b"cart-7", 1_900_000_000_000, b"u7", b"", b"payload")
    rows = [row, packed(Verb.REPLACE, row, Terms(60_000))[1], row._replace(payload=b"")]
    yield bytes([Verb.PUBLISH, Verb.DEBOUNCE, Verb.CANCEL]) + b"|cut|" + encode_batch(rows)
    yield bytes([Verb.KEEP]) + b"|cut|" + encode_batch([row])


def _meta(data: bytes) -> Feature:
    """Check that event headers are rejected or round-trip."""
    found = decode_meta(data)
    try:
        said = encode_meta(found)
    except InvalidArgument as error:
        return error_feature(error)
    assert encode_meta(decode_meta(said)) == said
    return frozenset(type(value).__name__ for value in found.values())


def _reply_seeds() -> Iterator[bytes]:
    kinds = (m.Deliver, m.Replayed, m.PendingPage, m.DeadLettersPage)
    return (m.encode(message) for message in FROM_SERVER if isinstance(message, kinds))


TARGETS = (
    Target("batch", _batch, lambda: [BATCH, encode_batch(ROWS[:1])], _fix_up_batch),
    Target(
        "builder",
        _builder,
        lambda: [b"\1" + BATCH + b"|cut|" + BATCH],
        _fix_up_builder,
        (b"|cut|",),
    ),
    Target("columns_of_nodes", _reply, _reply_seeds, mutate_message),
    Target("runs", _runs, lambda: [struct.pack("<4q", 0, 3, 5, 6)]),
    Target(
        "leases",
        _leases,
        lambda: [struct.pack("<8q", 5, 6, 1, 9000, 0, 3, 2, 1), struct.pack("<3q", 0, 3, 1)],
    ),
    Target("effects", _effects, _effect_seeds, _fix_up_effects, (b"|cut|",)),
    Target(
        "meta",
        _meta,
        lambda: [
            b"\x81\xa1k\xa1v",
            encode_meta({"a": 1, "b": 1.5, "c": None, "d": True, "e": b"x"}),
        ],
        mutate_message,
    ),
)
