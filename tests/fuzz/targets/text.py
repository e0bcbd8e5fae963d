"""Fuzz targets for user input: cron, schedules, grants, quantities, configuration and JSON lines."""

import datetime as dt
import json
import warnings
from collections.abc import Callable
from itertools import islice
from random import Random
from typing import Any

import msgspec

from chronosdb.client import ScheduleWarning, check_timing
from chronosdb.client.cli.importing.fields import parse_event
from chronosdb.client.cli.importing.formats import read_records
from chronosdb.client.cli.importing.text import UnreadableInput
from chronosdb.client.cli.values import (
    format_time,
    parse_setting,
)
from chronosdb.client.network.addresses import parse_addresses
from chronosdb.client.publishing.columns import columns_of
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.runtime.seams import Seams
from chronosdb.common.cron_spellings import standard_cron
from chronosdb.node.api.auth.grants import Grant
from chronosdb.node.configuration.config import load_config, render_config
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.schedules.schedule import LEAD_MS, catch_up_of, encode_spec, rule_of
from chronosdb.sched import CorruptStateError, Cursor, PendingSet, RecurrenceError, wanted
from chronosdb.sched.cron import CronPattern
from chronosdb.sched.recurrence import TIME_MAX_MS
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_CRON_CHARS
from chronosdb.wire.replay_token import Token, decode_token, encode_token
from chronosdb.wire.times import parse_time_ms
from chronosdb.wire.units import (
    format_duration,
    format_size,
    parse_duration_ms,
    parse_size_bytes,
)
from chronosdb.wire.zones import parse_zone
from tests.fuzz.samples import INTERVAL, SPEC
from tests.fuzz.target import Feature, Target, error_feature
from tests.fuzz.targets.wire import mutate_message

NOW_MS = 1_900_000_000_000
_NEW_IDS = IdGenerator(Seams(now_ms=lambda: NOW_MS, random_bytes=bytes, unit=float))


def _text(data: bytes) -> str:
    return data.decode("utf-8", errors="replace")


def _cron(data: bytes) -> Feature:
    """Check that a cron expression is rejected or gives sorted, repeatable, whole-second times.

    Five matches are examined.
    """
    try:
        pattern = CronPattern(_text(data))
    except RecurrenceError as error:
        return error_feature(error)
    start = _local(2030)
    found = list(islice(pattern.matches(start), 5))
    assert found == sorted(set(found))
    assert all(match >= start and match.microsecond == 0 for match in found)
    if len(found) == 5:
        assert list(islice(pattern.matches(found[2]), 3)) == found[2:]
    list(islice(pattern.matches(_local(9999)), 5))
    return len(found), len(pattern._expression.split())


def _timing(data: bytes) -> Feature:
    """Check that `check_timing` accepts exactly the cron dialects that a node can run."""
    try:
        pattern = CronPattern(standard_cron(_text(data)))
        is_valid = next(pattern.matches(_local(2030)), None) is not None
    except InvalidArgument, RecurrenceError:
        is_valid = False
    try:
        with warnings.catch_warnings(action="ignore", category=ScheduleWarning):
            check_timing(cron=_text(data))
    except InvalidArgument as error:
        refusal = error_feature(error)
    else:
        assert is_valid
        return len(data.split())
    assert not is_valid or len(_text(data)) > MAX_CRON_CHARS
    return refusal


def _grant(data: bytes) -> Feature:
    """Check that a grant is rejected or round-trips."""
    try:
        grant = Grant.parse(_text(data))
    except InvalidArgument as error:
        return error_feature(error)
    assert Grant.parse(str(grant)) == grant
    assert grant.covers(grant.permission())
    return grant.action, grant.topic.endswith("*"), grant.group.endswith("*")


def _local(year: int) -> dt.datetime:
    return dt.datetime(year, 3, 1)  # noqa: DTZ001


def _schedule(data: bytes) -> Feature:
    """Check that a schedule is rejected, or its missed and future occurrences are valid."""
    try:
        spec = msgspec.msgpack.decode(data, type=m.ScheduleSpec)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        return error_feature(error)
    try:
        rule = rule_of(spec.timetable, NOW_MS)
        catch_up = catch_up_of(spec)
    except InvalidArgument as error:
        return error_feature(error)
    away = NOW_MS + 3_600_000  # The node was down for an hour.
    found = wanted(rule, catch_up, done_ms=NOW_MS, now_ms=away, until_ms=away + LEAD_MS, limit=100)
    assert found.occurrences == sorted(set(found.occurrences))
    assert all(NOW_MS < o <= away + LEAD_MS for o in found.occurrences)
    due = [rule.due_ms("nightly", o) for o in found.occurrences]
    assert all(0 <= d - o <= rule.jitter_ms for d, o in zip(due, found.occurrences, strict=True))
    for far_ms in (-1, NOW_MS, TIME_MAX_MS - 1):
        list(islice(rule.after(far_ms), 3))
    return catch_up if isinstance(catch_up, str) else "ms", min(len(found.occurrences), 3)


def _quantity(data: bytes) -> Feature:
    """Check that the text parsers raise only ValueError, and durations and sizes round-trip."""
    text = _text(data)
    features = []
    for parse, show in (
        (parse_duration_ms, format_duration),
        (parse_size_bytes, format_size),
        (parse_time_ms, format_time),
        (parse_zone, None),
        (parse_setting, None),
        (parse_addresses, None),
    ):
        features.append(_round_trip(text, parse, show))
    return tuple(features)


def _round_trip(
    text: str, parse: Callable[[str], Any], show: Callable[[Any], str] | None
) -> Feature:
    try:
        value = parse(text)
    except ValueError as error:
        return error_feature(error)
    if show is format_time:
        show(value)  # Times outside the calendar are formatted for display only.
    elif show is not None:
        assert parse(show(value)) == value
    return True


def _config(data: bytes) -> Feature:
    """Check that a node.toml raises ConfigError or round-trips."""
    try:
        config = load_config(["--config", "node.toml"], {}, lambda _: data)
    except ConfigError as error:
        return error_feature(error), min(len(error.problems), 3)
    printed = render_config(config).encode()
    assert load_config(["--config", "node.toml"], {}, lambda _: printed) == config
    return "read"


_LINE_WORDS = (b'{"', b'":', b"[", b"\\ud800", b"\n")


def _jsonl(data: bytes) -> Feature:
    """Check that chunking does not affect records, and each one is rejected or publishable."""
    records = _split(data, len(data) or 1)
    assert records == _split(data, 3)
    features = [_line(content) for _, content in records]
    return features[0] if features else None


def _split(data: bytes, step: int) -> list[tuple[int, str]]:
    batches = read_records(data[at : at + step] for at in range(0, len(data), step))
    try:
        return [(record.line, str(record.content)) for batch in batches for record in batch]
    except UnreadableInput:
        return []


def _line(line: str) -> Feature:
    try:
        event = parse_event(line, NOW_MS)
    except ValueError as error:
        return error_feature(error)
    if event is None:
        return "cancelled"
    columns = columns_of([event], _NEW_IDS)
    batch = EventBatch(columns.encode([0]))
    batch.check_limits()
    assert batch.payload(0) == event.payload
    return event.schedule_ts is None, bool(event.key), bool(event.meta)


def _token(data: bytes) -> Feature:
    """Check that a replay token raises InvalidArgument or round-trips."""
    try:
        token = decode_token(data)
    except InvalidArgument as error:
        return error_feature(error)
    said = encode_token(token)
    assert encode_token(decode_token(said)) == said
    return token.by, token.start is None, token.key is None, min(len(token.places), 2)


def _views(data: bytes) -> Feature:
    """Check that stored cursors and pending sets decode or raise CorruptStateError."""
    features: list[Feature] = []
    for decode in (Cursor.from_bytes, PendingSet.from_bytes):
        try:
            view: Cursor | PendingSet = decode(data)
        except CorruptStateError as error:
            features.append(error_feature(error))
            continue
        if isinstance(view, Cursor):
            assert view.to_bytes() == data
        features.append(type(view).__name__)
    return tuple(features)


def _fix_up_line(data: bytes, random: Random) -> bytes:
    """Replace one JSON value in the first line."""
    try:
        fields = json.loads(data.split(b"\n")[0])
        fields[random.choice(list(fields))] = random.choice(_JSON_VALUES)
        return json.dumps(fields).encode() + b"\n" + data[:40]
    except ValueError, TypeError, IndexError, RecursionError:
        return data


def _view_seeds() -> list[bytes]:
    cursor = Cursor(10)
    pending = PendingSet()
    cursor.settle(12, 14)
    pending.add_range(3, 70_000)
    return [cursor.to_bytes(), pending.to_bytes()]


_JSON_VALUES: tuple[Any, ...] = (
    None,
    True,
    0,
    -1,
    1.5,
    2**63,
    1e400,
    "",
    "x" * 200,
    "é\ud800",
    "2030-01-31T08:00:00Z",
    "0001-01-01T00:00:00+23:59",
    "9999-12-31T23:59:59.999999-23:59",
    "30s",
    "1.5h",
    "9" * 19 + "d",
    "aGVsbG8=",
    "not base64",
    [],
    {},
    {"a": [1]},
    {"a": 1, "b": 2**64},
)
_LINES = (
    b'{"payload":"hello","id":"pay-42","key":"u7","at":"2030-01-31T08:00:00Z","meta":{"k":"v"}}\n',
    b'{"payload_b64":"aGVsbG8=","after":"30s"}\n{"payload":"","at":1900000000000}',
    b'[{"payload":{"a":"}"},"id":7},\n{"payload":"b","state":"cancelled"}]',
    b'Title\r\nID;At;Payload\r\n1;2030-01-31 08:00Z;"a;""b""\nc"\r\n',
)
_CRONS = (
    b"30 2 * * MON",
    b"*/5 0-23/2 1,15 JAN-DEC *",
    b"0 0 L * *",
    b"0 12 LW * *",
    b"0 0 * * MON#1",
    b"0 0 * * 5L",
    b"* * * * * *",
    b"0 0 29 2 *",
    b"59 59 23 31 12 7",
)
_CRON_WORDS = (b"*", b"/", b"-", b",", b"L", b"W", b"#", b" ", b"MON", b"FEB", b"59", b"31", b"29")
_TOKEN = Token(1, "orders", "scheduled", 0, None, b"u7", None, {0: m.ReplayPlace(9, 3, 0)})
_QUANTITIES = (
    b"30s",
    b"1.5h",
    b"64KiB",
    b"0",
    b"2030-01-31T08:00:00+02:00",
    b"1900000000000",
    b"n1:9000,[::1]:9000",
    b"retention_ms=7d",
    b"earliest",
)
_TOML = b"""
segment_bytes = "512MB"  # a comment
max_attempts = 5
http = "off"
insecure_i_know = true
listen = "[::1]:9000"
"""
_TOML_WORDS = (
    b"[",
    b"]",
    b"{",
    b"}",
    b"a.",
    b"=",
    b"\n",
    b'"',
    b"'''",
    b"0x",
    b"1e9",
    b"true",
    b"ack",
)

TARGETS = (
    Target(
        "cron",
        _cron,
        lambda: _CRONS,
        words=_CRON_WORDS,
        largest=300,
        memory_factor=1024,
    ),
    Target(
        "timing",
        _timing,
        lambda: (*_CRONS, b"@daily", b"cron(0 12 ? * SAT-SUN *)", b"0 0 22-2 ? * MONDAY"),
        words=(*_CRON_WORDS, b"?", b"@", b"cron(", b")", b"FRIDAY"),
        largest=300,
        memory_factor=1024,
    ),
    Target(
        "grants",
        _grant,
        lambda: (b"operate", b"publish:orders", b"consume:orders*/billing-*"),
        words=(b"read", b"administer", b":", b"/", b"*", b".dlq"),
        largest=600,
    ),
    Target(
        "schedules",
        _schedule,
        lambda: [
            encode_spec(SPEC),
            encode_spec(m.ScheduleSpec("t", b"", None, b"", INTERVAL, 60_000)),
        ],
        mutate_message,
        (b"* * * * * *", b"Europe/Paris", b"all", b"latest", b"none"),
    ),
    Target(
        "quantities", _quantity, lambda: _QUANTITIES, words=(b"ms", b"9" * 19, b".", b"T", b"Z")
    ),
    Target(
        "config",
        _config,
        lambda: [_TOML, b'ack.timeout = "30s"\n', b"[ack]\ntimeout = '30s'\n"],
        words=(*_TOML_WORDS, b"9" * 4400, b"a." * 1200),
        largest=8192,
        memory_factor=512,
    ),
    # A CSV row of two bytes becomes a record with an error message.
    Target("jsonl", _jsonl, lambda: _LINES, _fix_up_line, _LINE_WORDS, memory_factor=256),
    Target("tokens", _token, lambda: [encode_token(_TOKEN)], mutate_message),
    Target("views", _views, _view_seeds, words=(b"\1", b"\x80", b"\xff")),
)
