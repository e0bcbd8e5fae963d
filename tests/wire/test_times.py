"""Times and zones as people and other programs write them."""

import datetime as dt
import email.utils
import re
from contextlib import suppress
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, seed
from hypothesis import strategies as st

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.times import format_time, parse_delay_ms, parse_time_ms
from chronosdb.wire.units import parse_duration_ms, parse_size_bytes
from chronosdb.wire.zones import parse_zone, zone_name

NINE_MS = 1_799_139_600_000
BERLIN = ZoneInfo("Europe/Berlin")
SPELLINGS = (
    "2027-01-05T09:00:00Z",
    "2027-01-05t09:00:00z",
    " 2027-01-05 09:00:00 UTC\r\n",
    "2027-01-05 10:00:00+01",
    "2027-01-05 10:00:00 +0100 CET",
    "2027-01-05T10:00+01:00[Europe/Berlin]",
    "2027-01-05 10:00 europe/berlin",
    "2027-01-05-04:00:00-0500",
    "2027-01-05T08:59:59,999000001Z",
    "2027/1/5 9:00\u202fAM GMT",
    "2027-01-05 12am UTC-9",
    "2027-01-05 12:00 PM +03:00",
    "20270105T090000Z",
    "2027-W01-2T09Z",
    "Tue, 05 Jan 2027 09:00:00 GMT",
    "1799139600000",
    "1799139600000.0",
    "NOW",
)


@pytest.mark.parametrize("text", SPELLINGS)
def test_ordinary_spellings_are_accepted(text: str) -> None:
    assert parse_time_ms(text, now_ms=NINE_MS, zone=ZoneInfo("Asia/Tokyo")) == NINE_MS


@pytest.mark.parametrize(
    ("text", "zone", "utc"),
    [
        ("2027-01-05Z", "Asia/Tokyo", "2027-01-05T00"),
        ("2027-01-05+02:00", "Asia/Tokyo", "2027-01-04T22"),
        ("2027-07-05", "Europe/Berlin", "2027-07-04T22"),
        ("2018-11-04", "America/Sao_Paulo", "2018-11-04T03"),  # That day had no midnight.
    ],
)
def test_a_date_means_the_start_of_that_day(text: str, zone: str, utc: str) -> None:
    assert format_time(parse_time_ms(text, zone=parse_zone(zone))) == f"{utc}:00:00.000Z"


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("20300105", "would mean 1970-01-01.*2030-01-05T00:00:00Z"),
        (203001050900, "would mean 1976.*2030-01-05T09:00:00Z"),
        ("20300105090000", "would mean 2613"),
        ("60", "would mean 1970"),
        ("-5", "would mean 1969"),
        ("46392.375", "would mean 1970"),
        ("0.375", "would mean 1970"),
        ("0027-01-05T09:00:00Z", "would mean the year 27;"),
        ("0027/1/5 9:00", "would mean the year 27;"),
        ("1799139600.5", "looks like seconds"),
        (NINE_MS * 1000, "looks like microseconds"),
        (NINE_MS * 10**6, "looks like nanoseconds.*2027-01-05T09"),
        (639_347_364_000_000_000, "would mean the year"),
        ("1.79914E+12", "lost digits"),
        ("2027-01-05T09.30Z", "colons"),
        ("2027-01-05T09:30.5Z", "colons"),
        ("2027-01-05", "has no time zone"),
        ("2027-01-05 09:00", "has no time zone"),
        ("2027-01-05-05:00", "offset or a time"),
        ("2027-01-05 09:00 EST", "abbreviations"),
        ("2027-01-05 09:00Z PM", "does not match"),
        ("2027-01-05 09:00+02:00 Europe/Berlin", "does not match"),
        ("2027-01-05 09:00+25:00", "not an offset"),
        ("2027-03-28 02:30 Europe/Berlin", "does not exist"),
        ("2027-10-31 02:30 Europe/Berlin", "occurs twice"),
        ("2027-02-30T09:00Z", "day"),
        ("01/05/2027", "day and month"),
        ("5m", "is a duration"),
        ("", "not a valid time"),
    ],
)
def test_a_doubtful_time_is_rejected_with_advice_that_works(value: str | int, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message) as caught:
        parse_time_ms(value)
    advice = str(caught.value).rpartition(";")[2]
    suggested = re.findall(r"\d{4}-\d\d-\d\dT[\d:.+Z]*[\dZ]", advice)
    assert parse_time_ms(suggested[-1]) > 10**12
    assert all(map(parse_time_ms, suggested))


@pytest.mark.parametrize("number", [0, 10**13 - 1, 10**15, 2**53 - 1, 10**18, 2**60, 2**62])
def test_zero_and_numbers_that_stand_for_never_are_accepted(number: int) -> None:
    assert parse_time_ms(str(number)) == number


def test_a_bound_may_be_any_huge_number() -> None:
    assert parse_time_ms("8640000000000000", bound=True) == 864 * 10**13


def test_a_delay_may_be_decades_but_not_a_timestamp() -> None:
    assert parse_delay_ms("18250d") == 50 * 365 * 86_400_000
    with pytest.raises(InvalidArgument, match="looks like a timestamp"):
        parse_delay_ms("1799139600s")


@pytest.mark.parametrize("parse", [parse_time_ms, parse_duration_ms, parse_size_bytes, parse_zone])
def test_a_huge_value_is_truncated_in_the_error(parse) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse("9" * 2_000_000)
    assert len(str(caught.value)) < 250


@pytest.mark.parametrize(
    ("zone", "name"),
    [("utc", "UTC"), (dt.UTC, "UTC"), (" europe/berlin", BERLIN.key), (BERLIN, BERLIN.key)],
)
def test_zones_get_their_iana_spelling(zone, name: str) -> None:
    assert zone_name(zone) == name


@pytest.mark.parametrize("text", ["Berlin", "Europe/Berln"])
def test_an_unknown_zone_gets_a_suggestion(text: str) -> None:
    with pytest.raises(InvalidArgument, match="Europe/Berlin"):
        parse_zone(text)


def test_a_labelled_offset_is_not_taken_for_a_zone() -> None:
    with pytest.raises(InvalidArgument, match="IANA"):
        zone_name(dt.timezone(dt.timedelta(hours=1), "CET"))


@seed(1)
@given(st.integers(-59_011_459_200_000, 253_402_300_799_999))  # The years 100 to 9999.
@example(-62_135_596_800_000)
def test_formatted_times_round_trip(ms: int) -> None:
    assert parse_time_ms(format_time(ms)) == ms


@pytest.mark.long
@seed(1)
@given(st.integers(0, 2**33), st.integers(-1439, 1439))
def test_the_standard_library_formats_agree(seconds: int, offset_minutes: int) -> None:
    time = dt.datetime.fromtimestamp(seconds, dt.timezone(dt.timedelta(minutes=offset_minutes)))
    texts = (str(time), f"{time:%Y%m%dT%H%M%S%z}", f"{time:%Y/%m/%d %I:%M:%S %p %Z}")
    assert set(map(parse_time_ms, (*texts, email.utils.format_datetime(time)))) == {seconds * 1000}


@pytest.mark.long
@seed(1)
@given(st.sampled_from([1_806_195_600, 1_824_944_400]), st.integers(-9000, 9000))
def test_a_local_time_near_a_clock_change_is_exact_or_rejected(change_s: int, away_s: int) -> None:
    text = f"{dt.datetime.fromtimestamp(change_s + away_s, BERLIN):%Y-%m-%d %H:%M:%S}"
    if text.startswith("2027-10-31 02"):
        with pytest.raises(InvalidArgument, match="occurs twice"):
            parse_time_ms(text, zone=BERLIN)
    else:
        assert parse_time_ms(text, zone=BERLIN) == (change_s + away_s) * 1000


@pytest.mark.long
@seed(1)
@given(st.sampled_from(SPELLINGS), st.integers(0, 30), st.text("09:.-+ TZ/٣\0", max_size=2))
def test_a_typo_gives_a_time_or_an_invalid_argument(text: str, at: int, typo: str) -> None:
    with suppress(InvalidArgument):
        assert type(parse_time_ms(text[:at] + typo + text[at + 1 :], zone=BERLIN)) is int
