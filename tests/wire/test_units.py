"""Parsing and formatting of durations and sizes."""

import datetime as dt
from contextlib import suppress

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from chronosdb.client.cli.values import format_age
from chronosdb.wire.errors import InvalidArgument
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
        *((text, 5_400_000) for text in ("1h30m", "1H30M", "1 hour and 30 minutes", "01:30:00")),
        *((text, 300_000) for text in ("PT5M", "pt300s", "P0Y0M0DT0H5M", "5min", "5\xa0Minutes")),
        ("2d 4h", 187_200_000),
        ("1 day", 86_400_000),
        ("1w", 604_800_000),
        (".5s", 500),
        (" 7 d ", 604_800_000),
        ("0", 0),
    ],
)
def test_durations(text: str, ms: int) -> None:
    assert parse_duration_ms(text) == ms


@pytest.mark.parametrize(
    ("text", "nbytes"),
    [
        ("512MB", 512_000_000),
        ("64KiB", 65_536),
        ("1.5GiB", 1_610_612_736),
        ("7B", 7),
        ("512mb", 512_000_000),
        ("512Mi", 2**29),
        ("1 gib", 2**30),
        ("0", 0),
    ],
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


@seed(1)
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


@pytest.mark.parametrize(
    ("parse", "text", "advice"),
    [
        (parse_duration_ms, "1M", '"1m" for minutes'),
        (parse_duration_ms, "P1M", '"30d"'),
        (parse_duration_ms, "1 year", '"365d"'),
        (parse_duration_ms, "1:30", '"1h30m" or "1m30s"'),
        (parse_duration_ms, "1m2d", "largest first"),
        (parse_duration_ms, "1,500s", '"30s"'),
        (parse_duration_ms, "1 500s", '"30s"'),
        (parse_size_bytes, "512m", '"512MB" .* or "512MiB"'),
    ],
)
def test_an_ambiguous_quantity_is_rejected_with_advice(parse, text: str, advice: str) -> None:
    with pytest.raises(InvalidArgument, match=advice):
        parse(text)


@seed(1)
@given(st.integers(0, 10**12))
def test_all_spellings_of_a_duration_agree(ms: int) -> None:
    span = dt.timedelta(milliseconds=ms)
    assert parse_duration_ms(str(span)) == ms
    assert parse_duration_ms(f"P{span.days}DT{span.seconds}.{ms % 1000:03}S") == ms
    assert parse_duration_ms(f"{span.days}d{span.seconds}s{ms % 1000}ms") == ms
    assert format_age(parse_duration_ms(format_age(ms))) == format_age(ms)


@seed(1)
@given(st.text("019.,: PTMhmsdiB-٣", max_size=12))
def test_any_text_is_a_quantity_or_an_invalid_argument(text: str) -> None:
    for parse in (parse_duration_ms, parse_size_bytes):
        with suppress(InvalidArgument):
            assert 0 <= parse(text) < 2**63
