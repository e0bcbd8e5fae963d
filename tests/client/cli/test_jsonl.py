"""Splitting and parsing of JSON Lines input."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.client import StoredEvent
from chronosdb.client.cli.get import event_as_json
from chronosdb.client.cli.jsonl import MAX_LINE_BYTES, LineSplitter, parse_line
from chronosdb.wire.event import Event

NOW_MS = 1_900_000_000_000


def parse(**fields: Any) -> Event:
    return parse_line(json.dumps(fields).encode(), lambda: NOW_MS)


def test_every_field_reaches_the_event() -> None:
    event = parse(payload="é", id="i", key="k", at="2030-01-01T00:00:00Z", meta={"a": 1, "b": None})
    assert event == Event(
        payload="é".encode(),
        schedule_ts=1_893_456_000_000,
        message_id="i",
        key=b"k",
        meta={"a": 1, "b": None},
    )


def test_bytes_are_base64() -> None:
    event = parse(payload_b64="/wA=", key_b64="gA==")
    assert (event.payload, event.key) == (b"\xff\x00", b"\x80")


def test_json_output_of_a_stored_event_can_be_republished() -> None:
    stored = StoredEvent(
        message_id="i",
        partition=3,
        offset=9,
        schedule_ts=5,
        published_ts=4,
        state="pending",
        payload=b"\xff",
        key=b"\x80",
        meta={"a": b"\x00", "n": 1, "t": "x"},
        expires_ts=7,
    )
    event = parse(**event_as_json("orders", stored))
    assert event == Event(
        payload=b"\xff",
        schedule_ts=5,
        message_id="i",
        key=b"\x80",
        meta={"a": b"\x00", "n": 1, "t": "x"},
        expires_ts=7,
    )


def test_due_time_fields() -> None:
    assert parse(payload="", at=5).schedule_ts == 5
    assert parse(payload="", after="1.5s").schedule_ts == NOW_MS + 1500
    assert parse(payload="").schedule_ts is None


def test_expiry_fields() -> None:
    assert parse(payload="", at=5, expires_at=6).expires_ts == 6
    assert (
        parse(payload="", at=5, expires_at="2030-01-01T00:00:00Z").expires_ts == 1_893_456_000_000
    )
    assert parse(payload="", at=5, expires_after="2s").expires_ts == 2005
    assert parse(payload="", after="1s", expires_after="2s").expires_ts == NOW_MS + 3000
    assert parse(payload="", expires_after="2s").expires_ts == NOW_MS + 2000
    assert parse(payload="").expires_ts is None


def test_only_an_absolute_time_is_part_of_the_event_identity() -> None:
    """A line with a relative time is still a duplicate when it is republished later."""
    assert not parse(payload="", at=5).relative
    assert parse(payload="", after="1s").relative
    assert parse(payload="").relative


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b"{", "truncated"),
        (b"[]", "Expected `object`"),
        (b"{}", 'needs "payload"'),
        (b'{"payload": "", "expires_at": 1, "expires_after": "1s"}', '"expires_at" and "expires_'),
        (b'{"payload": "", "at": 5, "expires_at": 5}', "expires_ts 5 is not after"),
        (b'{"payload": 5}', r"Expected `str \| null`, got `int` - at `\$.payload`"),
        (b'{"payload": "a", "payload_b64": "YQ=="}', 'has both "payload" and "payload_b64"'),
        (b'{"payload_b64": "%%"}', "base64"),
        (b'{"payload": "a", "delay": 5}', "unknown field `delay`"),
        (b'{"payload": "a", "at": 1, "after": "1s"}', 'has both "at" and "after"'),
        (b'{"payload": "a", "at": "2030-01-01"}', "no time zone"),
        (b'{"payload": "a", "at": 1.5}', r"at `\$.at`"),
        (b'{"payload": "a", "after": "5"}', "no unit"),
        (b'{"payload": "a", "id": ""}', "message_id is 0 bytes"),
        (b'{"payload": "a", "key": ""}', "key is 0 bytes"),
        (b'{"payload": "a", "meta": {"k": [1]}}', r"\$.meta"),
        (b'{"payload": "\xff"}', "utf-8|UTF-8"),
        (b'{"payload": "\\ud800"}', "truncated|surrogate"),
        (b"[" * 100_000, "Expected `object`"),
    ],
)
def test_a_bad_line_is_refused_with_the_reason(line: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_line(line, lambda: NOW_MS)


@given(st.binary(max_size=40))
def test_arbitrary_bytes_parse_or_raise_value_error(line: bytes) -> None:
    with suppress(ValueError):
        assert isinstance(parse_line(line, lambda: NOW_MS), Event)


@given(st.lists(st.binary(max_size=8).map(lambda b: b.replace(b"\n", b""))), st.data())
def test_lines_do_not_depend_on_chunk_boundaries(lines: list[bytes], data: st.DataObject) -> None:
    stream = b"\n".join(lines)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=5)))
    splitter = LineSplitter()
    found = []
    for start, stop in zip([0, *cuts], [*cuts, len(stream)], strict=True):
        found += splitter.feed(stream[start:stop])
    found += splitter.rest()
    expected = lines[:-1] if lines and not lines[-1] else lines
    assert found == list(enumerate(expected, start=1))


def test_an_overlong_line_is_rejected() -> None:
    splitter = LineSplitter()
    splitter.feed(b"{}\n" + b"x" * MAX_LINE_BYTES)
    with pytest.raises(ValueError, match="line 2: longer than"):
        splitter.feed(b"x")
