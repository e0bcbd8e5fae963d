"""Parsing and formatting of command-line values."""

import json
import math
from typing import Any

import pytest

from chronosdb.client.cli.output import json_line
from chronosdb.client.cli.values import (
    HomePath,
    Seconds,
    Size,
    bytes_fields,
    bytes_text,
    format_time,
    json_meta,
    parse_setting,
)


def test_out_of_range_years_are_formatted_as_numbers() -> None:
    assert format_time(2**62) == f"{2**62}ms"


def test_bytes_in_json_are_text_or_base64() -> None:
    assert bytes_fields("payload", "é".encode()) == {"payload": "é"}
    assert bytes_fields("payload", b"\xff\x00") == {"payload_b64": "/wA="}
    assert bytes_fields("key", None) == {"key": None}


def test_bytes_and_non_finite_headers_convert_to_json() -> None:
    meta = json_meta({"b": b"\xff", "nan": math.nan, "inf": -math.inf, "f": 1.5, "n": None})
    assert json.loads(json_line(meta)) == {
        "b": {"b64": "/w=="},
        "nan": "nan",
        "inf": "-inf",
        "f": 1.5,
        "n": None,
    }


def test_an_unsupported_header_type_converts_to_a_string() -> None:
    headers: Any = {"list": [b"\xff"]}
    assert json.loads(json_line(json_meta(headers))) == {"list": r"[b'\xff']"}


def test_long_payloads_are_truncated() -> None:
    assert bytes_text(b"x" * 5000).endswith("x… (5000 bytes)")


@pytest.mark.parametrize(
    ("text", "setting"),
    [
        ("max_attempts=3", ("max_attempts", 3)),
        ("ack_timeout_ms=5m", ("ack_timeout_ms", 300_000)),
        ("ack_timeout_ms=1500", ("ack_timeout_ms", 1500)),
        ("retention_bytes=10MB", ("retention_bytes", 10_000_000)),
        ("retention=7d", ("retention_ms", 604_800_000)),
    ],
)
def test_settings_are_parsed_with_or_without_a_unit(text: str, setting: tuple[str, int]) -> None:
    assert parse_setting(text) == setting


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("max_attempts", "NAME=VALUE"),
        ("=3", "NAME=VALUE"),
        ("max_attempts=3s", "whole number"),
        ("ack_timeout_ms=5parsecs", "5parsecs"),
        ("retention=604800", "no unit"),
    ],
)
def test_invalid_settings_are_rejected(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        parse_setting(text)


def test_numeric_options_take_a_bare_number_or_a_unit() -> None:
    assert Seconds()("0.5") == Seconds()("500ms") == 0.5
    assert Size()("4096") == Size()("4KiB") == 4096


def test_path_options_expand_a_tilde(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ann")
    assert HomePath()("~/certs") == "/home/ann/certs"
