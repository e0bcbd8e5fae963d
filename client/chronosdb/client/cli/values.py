"""Parsing and formatting of times, payloads, keys and headers for the command line."""

import base64
import math
import os
from collections.abc import Callable, Mapping
from typing import Any, Final

import click

from chronosdb.common.arguments import check_setting
from chronosdb.wire.epoch import format_time as format_time  # noqa: PLC0414 - re-exported
from chronosdb.wire.event import MetaValue
from chronosdb.wire.tasks import arguments_of, task_in
from chronosdb.wire.text import quoted
from chronosdb.wire.units import format_bytes as format_bytes  # noqa: PLC0414 - re-exported
from chronosdb.wire.units import parse_duration_ms, parse_size_bytes

#: Human-readable output truncates payloads to this length.
_SHOWN_CHARS: Final = 200


class Seconds(click.FloatRange):
    """An option type for a number of seconds that also accepts a duration such as "500ms"."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            seconds = float(value)
        except ValueError:
            try:
                seconds = parse_duration_ms(value) / 1000
            except ValueError as error:
                self.fail(str(error), param, ctx)
        if math.isnan(seconds):
            self.fail("nan is not a number of seconds", param, ctx)
        return super().convert(seconds, param, ctx)


class Size(click.IntRange):
    """An option type for a number of bytes that also accepts a size such as "4KiB"."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            size = parse_size_bytes(value) if str(value)[-1:].isalpha() else value
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return super().convert(size, param, ctx)


class HomePath(click.Path):
    """An option type for a path that expands "~", which a shell leaves alone in `--out=~/x`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(os.path.expanduser(value), param, ctx)  # noqa: PTH111 - never raises


def format_age(ms: int) -> str:
    """Format a duration for display, such as 850ms, 4.2s, 12m 30s, 3h 20m or 2d 4h."""
    seconds = ms // 1000
    minutes = ms // 60_000
    if ms < 1000:
        return f"{ms}ms"
    if seconds < 60:
        return f"{ms // 100 / 10}s"
    if minutes < 60:
        return f"{minutes}m {seconds % 60}s"
    if minutes < 24 * 60:
        return f"{minutes // 60}h {minutes % 60}m"
    return f"{minutes // (24 * 60)}d {minutes // 60 % 24}h"


def format_share(share: float | None) -> str:
    """Format a share as a whole percentage, or as "-" if it is unknown."""
    return "-" if share is None else f"{share:.0%}"


def struct_json(value: Any) -> dict[str, Any]:
    """Convert a msgspec struct to a dict of its public fields."""
    return {name: getattr(value, name) for name in value.__struct_fields__ if name[0] != "_"}


def bytes_fields(name: str, value: bytes | None) -> dict[str, str | None]:
    """Return `{name: text}`, or `{name_b64: base64}` if the bytes are not UTF-8."""
    if value is None:
        return {name: None}
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": base64.b64encode(value).decode()}


def json_meta(meta: Mapping[str, MetaValue]) -> dict[str, Any]:
    """Convert headers to JSON values: bytes become base64, NaN and infinities become strings."""
    return {name: _json_value(value) for name, value in meta.items()}


def bytes_text(value: bytes) -> str:
    """Format bytes for display as UTF-8 text or base64, truncating long values."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        text = f"base64:{base64.b64encode(value).decode()}"
    return text if len(text) <= _SHOWN_CHARS else f"{text[:_SHOWN_CHARS]}… ({len(value)} bytes)"


def content_text(meta: Mapping[str, object], payload: bytes) -> str:
    """Format an event's payload for a list. A job with a name shows that, and its arguments."""
    if (task := task_in(meta)) is None:
        return bytes_text(payload)
    arguments = arguments_of(payload)
    return f"{task}  {bytes_text(payload)}" if arguments is None else f"{task}({arguments})"


def job_suffix(meta: Mapping[str, object], payload: bytes) -> str:
    """Return the end of a line that otherwise has no payload: `content_text` if it has a name."""
    return "" if task_in(meta) is None else f"  {content_text(meta, payload)}"


def parse_header(text: str) -> tuple[str, str]:
    """Split "name=value" at the first "=".

    Raises:
        ValueError: there is no name or no "=".
    """
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise ValueError(f"{quoted(text)} is not NAME=VALUE")
    return name, value


def parse_setting(text: str) -> tuple[str, int]:
    """Parse a topic setting "name=value", accepting durations ("30s") and sizes ("10GB").

    Raises:
        ValueError: the text is not "name=value", or the value does not suit the setting.
    """
    name, value = parse_header(text)
    if name == "retention":
        # Require a unit: a bare number means seconds in the Python API but would mean ms here.
        return "retention_ms", parse_duration_ms(value)
    return name, check_setting(name, value)


def parsed_by(parse: Callable[[str], Any]) -> Callable[[click.Context, click.Parameter, Any], Any]:
    """Build a click callback that applies `parse` and reports ValueError as a usage error."""

    def convert(context: click.Context, option: click.Parameter, value: Any) -> Any:
        try:
            match value:
                case str():
                    return parse(value)
                case tuple():
                    return tuple(map(parse, value))
                case _:
                    return value
        except ValueError as error:
            raise click.BadParameter(str(error), context, option) from None

    return convert


def _json_value(value: object) -> Any:
    match value:
        case bytes():
            return {"b64": base64.b64encode(value).decode()}
        case float() if not math.isfinite(value):
            return str(value)
        case str() | int() | float() | None:
            return value
        case _:  # An unsupported type, such as a list, written by another client.
            return str(value)
