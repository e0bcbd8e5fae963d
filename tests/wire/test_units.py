"""Parsing and formatting of durations and sizes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.wire.units import (
    format_duration,
    format_size,
    parse_duration_ms,
    parse_size_bytes,
)


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("250ms", 250),
        ("30s", 30_000),
        ("1.5s", 1_500),
        ("0.001s", 1),
        ("5m", 300_000),
        ("2h", 7_200_000),
        ("7d", 604_800_000),
        (" 7 d ", 604_800_000),
        ("0", 0),
    ],
)
def test_durations(text: str, ms: int) -> None:
    assert parse_duration_ms(text) == ms


@pytest.mark.parametrize(
    ("text", "nbytes"),
    [("512MB", 512_000_000), ("64KiB", 65_536), ("1.5GiB", 1_610_612_736), ("7B", 7), ("0", 0)],
)
def test_sizes(text: str, nbytes: int) -> None:
    assert parse_size_bytes(text) == nbytes


@pytest.mark.parametrize(
    "text",
    ["", "s", "30", "30x", "30M", "-1s", "1e3s", "1_0s", "٣s", "1s2", "0.1ms", "9" * 20 + "s"],
)
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"duration|whole number"):
        parse_duration_ms(text)


@given(st.integers(0, 2**62))
def test_formatted_values_round_trip(value: int) -> None:
    assert parse_duration_ms(format_duration(value)) == value
    assert parse_size_bytes(format_size(value)) == value


@pytest.mark.parametrize(
    ("ms", "text"),
    [(0, "0s"), (999, "999ms"), (90_000, "90s"), (3_600_000, "1h"), (86_400_000, "1d")],
)
def test_the_largest_exact_unit_is_written(ms: int, text: str) -> None:
    assert format_duration(ms) == text


@pytest.mark.parametrize("text", ["3099999999999999999.9999s", "9" * 19 + "d"])
def test_duration_beyond_i64_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="too large"):
        parse_duration_ms(text)
