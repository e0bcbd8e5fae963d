"""Parsing of the fields of an event file."""

import json
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.client import StoredEvent
from chronosdb.client.cli.get import event_as_json
from chronosdb.client.cli.importing.fields import parse_event
from chronosdb.wire.event import Event

NOW_MS = 1_900_000_000_000


def parse(**fields: Any) -> Event:
    return parse_event(json.dumps(fields), NOW_MS)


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
    assert event.payload == b"\xff\x00"
    assert event.key == b"\x80"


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
    assert parse(payload="", at=0).schedule_ts == 0
    assert parse(payload="", after="1.5s").schedule_ts == NOW_MS + 1500
    assert parse(payload="").schedule_ts is None


def test_expiry_fields() -> None:
    assert parse(payload="", at=0, expires_at=NOW_MS).expires_ts == NOW_MS
    assert (
        parse(payload="", at=0, expires_at="2030-01-01T00:00:00Z").expires_ts == 1_893_456_000_000
    )
    assert parse(payload="", at=0, expires_after="2s").expires_ts == 2000
    assert parse(payload="", after="1s", expires_after="2s").expires_ts == NOW_MS + 3000
    assert parse(payload="", expires_after="2s").expires_ts == NOW_MS + 2000
    assert parse(payload="").expires_ts is None


def test_only_an_absolute_time_is_part_of_the_event_identity() -> None:
    """A line with a relative time is still a duplicate when it is republished later."""
    assert not parse(payload="", at=0).relative
    assert parse(payload="", after="1s").relative
    assert parse(payload="").relative


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b"{", "truncated"),
        (b'{"payload": NaN}', "malformed.* at .NaN"),
        (b"[]", "Expected `object`"),
        (b"{}", 'needs "payload"'),
        (b'{"payload": "", "expires_at": 1, "expires_after": "1s"}', '"expires_at" and "expires_'),
        (b'{"payload": "", "at": 0, "expires_at": 0}', "expires_ts 0 is not after"),
        (b'{"payload": "", "at": "20300105"}', '"at": .*would mean 1970'),
        (b'{"payload": "", "at": "203001050900"}', '"at": .*would mean 1976'),
        (b'{"payload": "", "schedule_ts": 20300105}', '"schedule_ts": .*would mean 1970'),
        (b'{"payload": "", "at": 1893834000000000000}', '"at": .*nanoseconds'),
        (b'{"payload": "", "expires_at": 1893834000}', '"expires_at": .*seconds'),
        (b'{"payload": "", "at": "2030-01-05 09.30Z"}', '"at": .*colons'),
        (b'{"payload": "", "id": "a", "message_id": "b"}', 'both "id" and "message_id"'),
        (b'{"payload": "", "message_id": "a", "due": 1}', "unknown field `due`"),
        (b'{"payload": "", "state": "unknown"}', "may have been cancelled"),
        (b'{"payload": "", "state": "canceled"}', "state"),
        (b'{"payload": "a", "payload_b64": "YQ=="}', 'has both "payload" and "payload_b64"'),
        (b'{"payload_b64": "%%"}', "base64"),
        (b'{"payload": "a", "delay": 5}', "unknown field `delay`"),
        (b'{"payload": "a", "at": 1, "after": "1s"}', 'has both "at" and "after"'),
        (b'{"payload": "a", "at": "2030-01-01"}', "no time zone.*--tz"),
        (b'{"payload": "a", "at": 1.5}', '"at": .*1970'),
        (b'{"payload": "a", "after": "5"}', "no unit"),
        (b'{"payload": "a", "id": ""}', "message_id is 0 bytes"),
        (b'{"payload": "a", "key": ""}', "key is 0 bytes"),
        (b'{"payload": "a", "meta": {"k": [1]}}', '"meta": Expected'),
        (b'{"payload": "\xff"}', "utf-8|UTF-8"),
        (b'{"payload": "\\ud800"}', "half of a character"),
        (b"[" * 100_000, "Expected `object`"),
    ],
)
def test_a_bad_line_is_refused_with_the_reason(line: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_event(line.decode(errors="surrogateescape"), NOW_MS)


@pytest.mark.long
@given(st.binary(max_size=40))
def test_arbitrary_bytes_parse_or_raise_value_error(line: bytes) -> None:
    with suppress(ValueError):
        assert isinstance(parse_event(line.decode(errors="surrogateescape"), NOW_MS), Event)


@pytest.mark.parametrize(
    ("written", "stored"),
    [('{"order": 42}', b'{"order":42}'), ('[1.10, "é b"]', '[1.10,"é b"]'.encode()), ("5", b"5")],
)
def test_a_json_payload_is_stored_as_json_text(written: str, stored: bytes) -> None:
    assert parse_event(f'{{"payload": {written}}}', NOW_MS).payload == stored


@pytest.mark.parametrize("name", ["id", "message_id"])
def test_a_number_is_an_id_or_a_key(name: str) -> None:
    event = parse(payload="", key=7, **{name: 42})
    assert event.message_id == "42"
    assert event.key == b"7"


def test_a_time_added_to_an_export_is_applied() -> None:
    exported = {"payload": "", "message_id": "i", "schedule_ts": NOW_MS, "expires_ts": NOW_MS + 9}
    assert parse(**exported, at="2030-01-01T00:00Z").schedule_ts == 1_893_456_000_000
    event = parse(**exported, after="1s", expires_after="1s")
    assert event.schedule_ts == NOW_MS + 1000
    assert event.expires_ts == NOW_MS + 2000


@pytest.mark.parametrize("name", ["at", "after", "expires_at", "id", "meta", "state", None])
def test_a_huge_value_or_field_name_is_cut_short_in_the_error(name: str | None) -> None:
    huge = "x" * 2_000_000
    with pytest.raises(ValueError, match=r"^.{1,400}$"):
        parse(payload="", **{name or huge: huge})
