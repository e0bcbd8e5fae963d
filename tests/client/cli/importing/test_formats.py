"""Reading of event files as editors, spreadsheets and databases save them."""

import csv
import gzip
import io
import json
from itertools import chain, islice, repeat

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.client.cli.importing.fields import parse_event
from chronosdb.client.cli.importing.formats import read_records
from chronosdb.client.cli.importing.options import ReadOptions
from chronosdb.client.cli.importing.text import UnreadableInput
from chronosdb.wire.event import Event

AT = "2030-01-05T09:00:00Z"
FIELDS = {"id": "r-1", "at": AT, "payload": "Call Zoë"}
EVENT = Event(payload="Call Zoë", message_id="r-1", schedule_ts=1_893_834_000_000)
LINE = json.dumps(FIELDS, ensure_ascii=False)
CSV = f"id,at,payload\nr-1,{AT},Call Zoë\n"
SAVED = {
    "json lines": f"\n{LINE}\n\n",
    "array": json.dumps([FIELDS], indent=2),
    "array on one line": f"[{LINE}]",
    "indented object": json.dumps(FIELDS, indent=2),
    "csv": CSV,
    "semicolons": "sep=;\n" + CSV.replace(",", ";"),
    "tabs": CSV.replace(",", "\t").rstrip(),
    "spaces": CSV.replace(",", ", "),
    "header case": CSV.replace("id,at,payload", '"Message ID",AT ,Payload'),
    "title and empty rows": f"Reminders,,\n\n{CSV},,\nid,at,payload\n",
    "row numbers and nulls": f",id,at,payload,key,expiresAt,\n0,r-1,{AT},Call Zoë,\\N,NULL,\n",
}


def read(data: bytes, step: int = 4096, **options) -> list[Event | None]:
    chunks = (data[at : at + step] for at in range(0, len(data), step))
    events = []
    for record in chain.from_iterable(read_records(chunks, ReadOptions(**options))):
        try:
            if isinstance(record.content, ValueError):
                raise record.content
            events.append(parse_event(record.content, 0))
        except ValueError as error:
            raise ValueError(f"{record.location}: {error}") from None
    return events


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("form", SAVED)
def test_a_saved_variant_gives_the_same_event(form: str, encoding: str) -> None:
    for ending in ("\n", "\r\n", "\r"):
        data = SAVED[form].replace("\n", ending).encode(encoding)
        assert read(data) == read(data, step=1) == [EVENT]


def test_another_encoding_must_be_named() -> None:
    with pytest.raises(ValueError, match=r"line 2: .*--encoding windows-1252"):
        read(CSV.encode("cp1252"))
    assert read(CSV.encode("cp1252"), encoding="windows-1252") == [EVENT]


def test_columns_can_be_renamed_and_ignored() -> None:
    renames = {"Text": "payload", "Notes": "", "sent by": "meta.By"}
    [event] = read(b"Text,Notes,Sent By\na,b,c\n", renames=renames)
    assert event.payload == b"a"
    assert event.meta == {"By": "c"}


@pytest.mark.parametrize("data", [b"", b"\xef\xbb\xbf\r\n", b"[ ]", b"id,payload"])
def test_a_file_may_have_no_events(data: bytes) -> None:
    assert read(data) == []


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"id,due,payload\n", "line 1: unknown column .due.; map it with --column"),
        (b"at,At,payload\n", "two columns hold .at."),
        (b"1,hello\n", 'a CSV header with a "payload" column'),
        (b'at,payload\nnow,"a\nb"\n,c\n', 'line 4: "at" is empty'),
        (b"id,payload\n1,a, b\n", "line 2: column 3 .* has no title"),
        (b"id,payload\n1.23457E+15,a\n", 'line 2: "id": .* rounded by a spreadsheet'),
        (b'id,payload\n1,"a\n2,b\n', "line 2: a quoted CSV cell is not closed"),
        (b'id,payload\n1,"a"b\n', "line 2: invalid CSV"),
        (b'[\n{"payload":\n"a"},\n{"id": 1}]', 'line 4, item 2: the event needs "payload"'),
        (b'[{"payload": "a"},\n', "line 2: the JSON array is not closed"),
        (b'[{"payload": "a"},\n5]', "line 2: found .5. instead of a JSON object"),
        (LINE.encode("utf-16")[:-1], "not valid UTF-16"),
        (gzip.compress(b"{}", mtime=0), "gzip"),
        (b"PK\x03\x04", "workbook"),
        (b"```csv\nat,payload\nnow,a\n```", "line 1: remove the Markdown code fence"),
    ],
)
def test_an_error_names_the_line_and_the_cause(data: bytes, message: str) -> None:
    for step in (1, 4096):
        with pytest.raises(ValueError, match=message):
            read(data, step)


@pytest.mark.long
@settings(max_examples=50, derandomize=True, deadline=None)
@given(st.lists(st.text('a\\"{}[],; \r\n\u2028é'), max_size=4), st.integers(1, 9))
def test_payloads_survive_every_format_and_chunk_size(payloads: list[str], step: int) -> None:
    table = io.StringIO()
    csv.writer(table).writerows([("id", "payload"), *enumerate(payloads)])
    lines = [json.dumps({"payload": payload}, ensure_ascii=False) for payload in payloads]
    for text in (table.getvalue(), "\n".join(lines), f"[{','.join(lines)}]"):
        assert [event.payload.decode() for event in read(text.encode(), step)] == payloads


@pytest.mark.parametrize("start", [b'{}\n{"payload": "', b'[\n{"payload": "', b'payload\n"'])
def test_an_endless_record_is_rejected(start: bytes) -> None:
    with pytest.raises(UnreadableInput, match="line 2: longer than"):
        list(read_records(chain([start], repeat(b"x" * 2**20))))


@pytest.mark.parametrize(
    "template", ["{}payload\na\n", 'payload\n"{}"\n'], ids=["above the header", "in a cell"]
)
def test_the_work_per_line_is_constant_when_input_trickles_in(template: str, monkeypatch) -> None:
    parsed = 0
    reader = csv.reader

    def counted(lines):
        nonlocal parsed
        for line in lines:
            parsed += 1
            yield line

    monkeypatch.setattr(csv, "reader", lambda lines, **options: reader(counted(lines), **options))
    assert len(read(template.format("x\n" * 200).encode(), step=2)) == 1
    assert parsed < 5 * 200


def test_rows_are_yielded_without_waiting_for_more_input() -> None:
    def pipe():
        yield b'payload\na\n"b\n'
        yield b'c"\nd\n'
        yield b"e\n"
        raise AssertionError("the reader waited for more input")

    records = chain.from_iterable(read_records(pipe()))
    assert [record.line for record in islice(records, 4)] == [2, 3, 5, 6]


@pytest.mark.parametrize("broken", [b'"b\n', b'"b"c\n'])
def test_rows_above_invalid_quoting_are_yielded(broken: bytes) -> None:
    records = chain.from_iterable(read_records(iter([b"payload\na\n" + broken])))
    assert next(records).line == 2
    with pytest.raises(UnreadableInput, match="line 3: "):
        next(records)
