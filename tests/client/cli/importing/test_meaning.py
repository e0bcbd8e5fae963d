"""An import stores what its input means, or names the cause and the flag that settles it."""

import json

import pytest

from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit

AT = "2100-01-01T00:00:00Z"
AT_MS = 4_102_444_800_000
COPY = "--dialect copy"
EXPORT = {"message_id": "a", "schedule_ts": AT_MS, "partition": 0, "offset": 3, "payload": "x"}


@pytest.fixture
def imported(broker, capsys, tmp_path):
    """Return a function that imports text or JSON objects, and returns the events and stderr."""

    def call(content, flags=""):
        path = tmp_path / "events"
        lines = [content] if isinstance(content, str) else map(json.dumps, content)
        path.write_bytes("\n".join(lines).encode())
        code = run(
            ["publish", "orders", "--file", str(path), *flags.split()], connect=broker.connect
        )
        assert (code is Exit.OK) == bool(broker.published)
        return broker.published, capsys.readouterr().err

    return call


@pytest.mark.parametrize(
    "content",
    [
        *([{"payload": "x", name: None}] for name in ("at", "after", "schedule_ts")),
        [{"payload": "x", "at": None, "after": None}],
        "at,payload\n,x",
        "payload,after\nx",
        "at\tpayload\n\\N\tx",
    ],
)
def test_an_empty_due_time_is_refused_unless_it_is_said_to_mean_now(imported, content):
    events, errors = imported(content)
    assert events == []
    assert "--empty-due now" in errors
    [event], errors = imported(content, "--empty-due now")
    assert event.schedule_ts is None
    assert errors == ""


def test_a_null_beside_a_due_time_is_no_error(imported):
    [event], _ = imported([{"payload": "x", "at": AT, "after": None, "expires_at": None}])
    assert event.schedule_ts == AT_MS
    assert event.relative is False


@pytest.mark.parametrize(("at", "warns"), [(1, False), (2, True), (9_999, True)])
def test_a_small_number_is_due_long_ago(imported, at, warns):
    [event], errors = imported([{"payload": "x", "at": at}])
    assert event.schedule_ts == at
    assert ("due at once" in errors) == warns


def test_a_dry_run_counts_what_is_due_now(chronos, tmp_path):
    times = [{"at": AT}, {"at": "2001-01-01Z"}, {"at": "now"}, {}, {"after": "1h"}]
    (path := tmp_path / "events").write_text(json.dumps([{"payload": "", **one} for one in times]))
    assert chronos("publish orders --dry-run --json --file", path).json[0]["due_now"] == 3
    assert "; 3 would be due now" in chronos("publish orders --dry-run --file", path).out


@pytest.mark.parametrize(
    ("cell", "payload"),
    [
        (r'{"text": "say \\"hi\\""}', r'{"text": "say \"hi\""}'),
        (r'{"text": "a\\nb"}', r'{"text": "a\nb"}'),
        (r"a\tb\nc\r\b\f\v", "a\tb\nc\r\b\f\v"),
        (r"C:\\new\\", "C:\\new\\"),
        (r"\\N", r"\N"),
    ],
)
def test_escapes_of_copy_are_refused_or_decoded(imported, cell, payload):
    content = f"id\tkey\tpayload\n1\t\\N\t{cell}\n"
    events, errors = imported(content)
    assert events == []
    assert COPY in errors
    assert "--dialect csv" in errors
    [event], _ = imported(content, COPY)
    assert event.key is None
    assert event.payload.decode() == payload


@pytest.mark.parametrize(
    ("content", "payload"),
    [
        ('payload\tkey\n"quoted" text\tNULL\n\\.\n', b'"quoted" text'),
        ("payload|key\r\na\\|b\\303\\xa9\\\nc|NULL\r\n", "a|bé\nc".encode()),
        ("payload_hex\tkey\n\\\\x00ff\tNULL", b"\x00\xff"),
        ("payload_b64\tkey\nAAEC\\nAw==\tNULL", b"\x00\x01\x02\x03"),
    ],
)
def test_copy_has_no_quotes_and_one_null(imported, content, payload):
    [event], _ = imported(content, COPY)
    assert event.key == b"NULL"
    assert event.payload == payload


@pytest.mark.parametrize(
    ("cell", "flags"),
    [(r"C:\temp", "--dialect csv"), (r"C:\Users\tom", ""), (r'{"a": "b\nc \"d\""}', "")],
)
def test_backslashes_stay_in_other_tables(imported, cell, flags):
    [event], errors = imported(f"id\tpayload\n1\t{cell}\n", flags)
    assert event.payload.decode() == cell
    assert errors == ""


@pytest.mark.parametrize(
    ("content", "flags", "advice"),
    [
        ("id\tpayload\n1\t\\N\n", "", COPY),
        ("id\tpayload\n1\t\\N\n", COPY, 'needs "payload"'),
        ('id\tpayload\n1\t"a" b\n', "", COPY),
        ("id\tpayload\n1\t\\\\x00ff\n", COPY, "payload_hex"),
        ("payload\tkey\nx\n", COPY, "the row has 1 columns"),
        ("id,topic,payload\n1,mail,x", "", "--column topic="),
        ("id,reason,payload\n1,late,x", "", '"reason" would be lost'),
        ("id,state,payload\n1,CA,x", "", "--column TITLE="),
        ([{"id": 1, "topic": "mail", "payload": "x"}], "", "--column topic="),
        ([{"group": "a", "payload": "x"}], "", '"group" would be lost'),
        ([EXPORT | {"payload_bytes": 9}], "", "max_payload"),
        ([{"json": 1, "payload": "x"}], "", 'both "payload" and "json"'),
        ([{"after": 1_893_834_000, "payload": "x"}], "", "looks like a timestamp"),
        ("after,payload\n600,x", "", "has no unit"),
        ("id,send_at,plan\n1,now,pro", "--rest-as-payload", "TITLE=at"),
        ([{"id": 1, "send_at": AT}], "--rest-as-payload", "TITLE=at"),
    ],
)
def test_a_refusal_says_what_to_do(imported, content, flags, advice):
    events, errors = imported(content, flags)
    assert not events
    assert advice in errors


@pytest.mark.parametrize(
    ("content", "flags", "warning"),
    [
        ("topic,payload\norders,x", "", ""),
        ("key,payload\n7.0,x", "", "whole numbers"),
        ("topic,payload\nmail,x", "--column topic=", ""),
        ([{"topic": "mail", "text": "x"}], "--column topic= --column text=payload", ""),
        ([EXPORT | {"topic": "mail", "reason": "late"}], "", ""),
        ([EXPORT | {"checked_by": "audit"}] * 2, "", "checked_by"),
        ([{"message_id": "a", "schedule_ts": AT_MS, "topic": "mail", "payload": "x"}], "", "topic"),
        ([{"topic": "mail", "partition": 0, "offset": 3, "payload": "x"}], "", "topic"),
        ('id\tpayload\n1\t"x"\n', "", COPY),
        ([{"events": [EXPORT], "next": "page-2"}], "", "incomplete"),
    ],
)
def test_what_is_left_out_was_asked_for_or_is_reported_once(imported, content, flags, warning):
    events, errors = imported(content, flags)
    assert events[0].payload == b"x"
    assert errors.count(warning) == 1 if warning else not errors


@pytest.mark.parametrize(
    "content",
    [
        f"Renewals, January\norder_id,send_at,E-Mail,topic\n7,{AT},zoë@example.com,007\n",
        [{"order_id": 7, "send_at": AT, "E-Mail": "zoë@example.com", "topic": "007"}],
    ],
)
def test_the_remaining_columns_become_a_json_payload(imported, content):
    [event], _ = imported(content, "--rest-as-payload --column order_id=id --column send_at=at")
    assert event.message_id == "7"
    assert event.schedule_ts == AT_MS
    assert json.loads(event.payload) == {"E-Mail": "zoë@example.com", "topic": "007"}


@pytest.mark.parametrize(
    ("content", "payload"),
    [
        ([{"json": "x"}], b'"x"'),
        ([{"json": None}], b"null"),
        ('json\n"{""n"": 1.10}"', b'{"n":1.10}'),
        ([{"payload_base64": "/w==", "payload_bytes": 1}], b"\xff"),
    ],
)
def test_a_payload_may_be_written_as_for_the_http_api(imported, content, payload):
    assert [event.payload for event in imported(content)[0]] == [payload]


def test_the_other_fields_may_be_written_as_for_the_http_api(imported):
    fields = {"key_base64": "/w==", "meta": {"b": {"base64": "/g=="}}, "expires_after": 600}
    [event], _ = imported([{"payload": "", "at": AT, **fields}])
    assert event.key == b"\xff"
    assert event.meta == {"b": b"\xfe"}
    assert event.expires_ts == AT_MS + 600_000


def test_the_events_of_http_pages_keep_their_order_and_get_distinct_ids(imported):
    letter = EXPORT | {"message_id": "dlq-1", "failure": {"message_id": "z"}}
    page = {"events": [{"payload": "x"}] * 3}
    events, _ = imported(
        [page, {"payload": "x"}, page, {"dead_letters": [letter]}], "--import-id i"
    )
    assert [event.message_id for event in events] == [*(f"i{n:010}" for n in range(1, 8)), "z"]


@pytest.mark.parametrize(
    ("flags", "payload", "warns"),
    [("", b"a\\nb", True), ("--dialect json", b"a\\nb", False), (COPY, b"a\nb", False)],
)
def test_json_lines_may_have_passed_through_copy(imported, flags, payload, warns):
    [event], errors = imported(r'{"payload": "a\\nb"}', flags)
    assert event.payload == payload
    assert (COPY in errors) == warns
