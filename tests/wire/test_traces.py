"""The bounded form of an exception."""

import json

import pytest

from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_TRACEBACK_CHARS
from chronosdb.wire.traces import bounded_reason, trace_of


def caught(function, *arguments):
    with pytest.raises(Exception) as raised:  # noqa: PT011
        function(*arguments)
    return raised.value


def fail(depth, message):
    if not depth:
        raise ValueError(message)
    descend(depth, message)


def descend(depth, message):
    fail(depth - 1, message)


def test_a_deep_traceback_keeps_its_first_and_last_lines():
    lines = trace_of(caught(fail, 200, "the end")).traceback.splitlines()
    assert len("\n".join(lines)) <= MAX_TRACEBACK_CHARS
    assert lines[0] == "Traceback (most recent call last):"
    assert lines[-2:] == ["    raise ValueError(message)", "ValueError: the end"]
    assert lines.count("[...]") == 1


def test_a_huge_message_displaces_no_frame_and_fits_a_nack():
    trace = trace_of(caught(fail, 0, "\udc80" + "😀" * 1_000_000 + "end"))
    assert "raise ValueError(message)\nValueError: ?😀" in trace.traceback
    assert trace.traceback.endswith("end\n")
    nack = m.Nack(1, 1, 0, 0, 1, None, "", error=trace)
    assert m.decode_from_client(m.encode(nack)) == nack


def test_the_place_is_in_the_application_rather_than_a_library():
    trace = trace_of(caught(json.loads, "{"))
    assert trace.error_type == "json.decoder.JSONDecodeError"
    assert trace.error_place.startswith(__file__)


def test_an_exception_that_was_never_raised_has_no_place():
    assert trace_of(OSError("x")) == m.ErrorTrace("OSError", "", "OSError: x\n")


def test_only_a_long_reason_becomes_a_traceback():
    assert bounded_reason("short", None) == ("short", None)
    reason, trace = bounded_reason("x" * 20_000 + "end", None)
    assert len(reason) == 1024
    assert len(trace.traceback) == 8192
    assert trace.traceback[-3:] == "end"
