"""Declarative settings: each field of a frozen dataclass states its type, range and help text.

One declaration yields the flag (`--ack-timeout`), the variable (`CHRONOS_ACK_TIMEOUT`), the TOML
key (`ack_timeout`) and the printed file. All sources go through the same `Kind` parser, so they
accept the same syntax and produce the same errors.
"""

import dataclasses
import difflib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from chronosdb.node.configuration.removed import explain_removal
from chronosdb.node.configuration.setting_kinds import DURATION, SIZE, Kind
from chronosdb.wire.text import quoted

_METADATA: Final = "chronosdb.setting"


class ConfigError(Exception):
    """The configuration is invalid. `problems` holds one message per error."""

    def __init__(self, problems: Sequence[str]) -> None:
        assert problems
        super().__init__("\n".join(problems))
        self.problems = tuple(problems)


@dataclass(frozen=True, slots=True)
class Given:
    """An unparsed value and its source, such as "--ack-timeout" or "node.toml"."""

    raw: Any
    source: str


Layer = Mapping[str, Given]


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting's names, help text, type, default and allowed range."""

    field: str
    key: str
    about: str
    kind: Kind
    default: Any
    low: Any
    high: Any

    @property
    def flag(self) -> str:
        """The setting's command-line flag."""
        return "--" + self.key.replace("_", "-")

    def variable(self, prefix: str) -> str:
        """Return the name of the setting's environment variable."""
        return prefix + self.key.upper()

    def read(self, raw: Any) -> Any:
        """Parse and range-check `raw`, which is text or a TOML value.

        Raises:
            ValueError: the value is malformed or out of range; the message says what is allowed.
        """
        value = self.kind.read(self._text(raw))
        if self.low is not None and value < self.low:
            raise ValueError(f'"{raw}" is too small; the minimum is {self.kind.show(self.low)}')
        if self.high is not None and value > self.high:
            raise ValueError(f'"{raw}" is too large; the maximum is {self.kind.show(self.high)}')
        return value

    def toml(self, value: Any) -> str:
        """Format `value` as a TOML literal."""
        shown = self.kind.show(value)
        return _quoted(shown) if self.kind.toml is str else shown

    def _text(self, raw: Any) -> str:
        if isinstance(raw, str):
            return raw
        if self.kind.is_list and isinstance(raw, (list, tuple)):
            return ",".join(map(self._text, raw))
        is_zero = type(raw) is int and raw == 0 and self.kind in (DURATION, SIZE)
        if type(raw) is self.kind.toml or is_zero:
            return str(raw).lower()
        raise ValueError(f"must be written like {self.toml(self.default)}, not {raw!r:.40}")


def setting(
    default: str, kind: Kind, about: str, *, low: str = "", high: str = "", key: str = ""
) -> Any:
    """Declare a dataclass field as a setting, with optional inclusive bounds `low` and `high`.

    The default and bounds use the same syntax as user input. `key` defaults to the field name
    without `_ms`, because durations always carry a unit.
    """
    value = kind.read(default)
    declared = {
        "key": key,
        "about": about,
        "kind": kind,
        "low": kind.read(low) if low else None,
        "high": kind.read(high) if high else None,
    }
    return dataclasses.field(default=value, metadata={_METADATA: declared})


def settings_of(config: type) -> tuple[Setting, ...]:
    """Return the settings that the dataclass `config` declares, in order."""
    return tuple(map(_setting_of, dataclasses.fields(config)))


def resolve(
    settings: Iterable[Setting], layers: Sequence[Layer]
) -> tuple[dict[str, Any], dict[str, str]]:
    """Merge the sources of settings in `layers`; the first source that sets a key wins.

    Returns every setting's value by field name, and the source of each explicit value by key.

    Raises:
        ConfigError: one or more values are invalid; all are listed.
    """
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    problems: list[str] = []
    for one in settings:
        given = next((layer[one.key] for layer in layers if one.key in layer), None)
        if given is None:
            values[one.field] = one.default
            continue
        sources[one.key] = given.source
        try:
            values[one.field] = one.read(given.raw)
        except ValueError as error:
            problems.append(f"{one.key} (from {given.source}): {error}")
    if problems:
        raise ConfigError(problems)
    return values, sources


def unknown_name(name: str, source: str, known: Iterable[str]) -> str:
    """Return the error message for an unknown setting, suggesting the closest known name."""
    if removal := explain_removal(name, source):
        return removal
    close = difflib.get_close_matches(name[:100], list(known), n=1)
    hint = f'did you mean "{close[0]}"?' if close else "chronos-node --help lists every setting"
    return f"unknown setting {quoted(name)} (from {source}); {hint}"


def _setting_of(field: dataclasses.Field[Any]) -> Setting:
    declared = dict(field.metadata[_METADATA])
    key = declared.pop("key") or field.name.removesuffix("_ms")
    return Setting(field=field.name, key=key, default=field.default, **declared)


def _quoted(text: str) -> str:
    """Quote text as a TOML basic string, escaping everything but printable ASCII."""
    plain = text.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + "".join(c if " " <= c <= "~" else f"\\U{ord(c):08x}" for c in plain) + '"'
