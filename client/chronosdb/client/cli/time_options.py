"""The `--tz` option, and the parsers of the time options that it applies to."""

import datetime as dt
from typing import Final

import click

from chronosdb.client.cli.values import parsed_by
from chronosdb.client.runtime.seams import Seams
from chronosdb.common.arguments import STARTS
from chronosdb.wire.epoch import NEAR_EPOCH_MS
from chronosdb.wire.times import MissingZone, parse_time_ms
from chronosdb.wire.zones import parse_zone

_ZONE_KEY: Final = "chronosdb.zone"
#: Due times that order events which are all due at once. A spreadsheet's dates are larger numbers.
LONG_AGO: Final = range(2, 10_000)
LONG_AGO_WARNING: Final = (
    "a small number is read as epoch milliseconds in 1970, so the event is due at once;"
    ' for a delay, use "after"'
)


def remember_zone(text: str) -> str:
    """Make `text` the zone of the running command's zoneless times, and return it unchanged."""
    click.get_current_context().meta[_ZONE_KEY] = parse_zone(text)
    return text


#: Eager, so that it also applies to the times that precede it on the command line.
tz_option = click.option(
    "--tz",
    metavar="ZONE",
    is_eager=True,
    expose_value=False,
    callback=parsed_by(remember_zone),
    help="Zone of times written without one, such as Europe/Berlin, UTC or +02:00.",
)


def current_zone() -> dt.tzinfo | None:
    """Return the zone given to the running command with `--tz`, if any."""
    context = click.get_current_context(silent=True)
    return None if context is None else context.meta.get(_ZONE_KEY)


def cli_time(text: str, *, bound: bool = False) -> int:
    """Parse a time option into epoch ms, or raise ValueError."""
    try:
        return parse_time_ms(text, zone=current_zone(), now_ms=Seams().now_ms(), bound=bound)
    except MissingZone as error:
        raise MissingZone(f"{error}, or pass --tz with a zone such as Europe/Berlin") from None


def exact[T](time: int | T) -> int | dt.datetime | T:
    """Convert parsed epoch ms, so that the library does not take a date in 1970 for a mistake."""
    if isinstance(time, int) and 1 < time < NEAR_EPOCH_MS:
        return dt.datetime.fromtimestamp(0, dt.UTC) + dt.timedelta(milliseconds=time)
    return time


def cli_bound(text: str) -> int:
    """Parse the start or end of a time range, which may also be a huge number."""
    return cli_time(text, bound=True)


def cli_start(text: str) -> str | int:
    """Parse a consumer group's position: "earliest", "latest" or a time."""
    word = text.strip().lower()
    return word if word in STARTS else cli_bound(text)
