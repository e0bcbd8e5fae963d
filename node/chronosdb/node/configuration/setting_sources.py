"""Reads settings from their sources: command-line flags, `CHRONOS_*` variables and a TOML file."""

import os
import re
import tomllib
import unicodedata
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click

from chronosdb.node.configuration.settings import ConfigError, Given, Layer, Setting, unknown_name
from chronosdb.wire.text import decode_text, quoted

PREFIX: Final = "CHRONOS_"

#: Variables that are not node settings; the `chronos` CLI may share the node's shell.
COMMAND_VARIABLES: Final = frozenset(
    {"CHRONOS_CONFIG", "CHRONOS_SERVER", "CHRONOS_TIMEOUT", "CHRONOS_JSON"}
    | {"CHRONOS_TOKEN", "CHRONOS_TOKEN_FILE"}
    | {"CHRONOS_TLS", "CHRONOS_TLS_EXTERNAL", "CHRONOS_TLS_CLIENT_CERT", "CHRONOS_TLS_CLIENT_KEY"}
)
_PLUGIN_VARIABLES: Final = frozenset({"CHRONOS_OUTBOX_DSN"})
#: Variables that Kubernetes injects into every pod for services named chronos*.
_INJECTED: Final = re.compile(r"CHRONOS_(\w+_)?(PORT(_\d+_\w+)?|SERVICE_(HOST|PORT)(_\w+)?)")

MAX_FILE_BYTES: Final = 1024 * 1024
_DEPTH_MAX: Final = 16
#: A dotted key of over 200 parts, each bare or in quotes.
_DEEP_KEY: Final = re.compile(r"""(?:\.\s*+(?:[\w-]++|"(?:[^"\\]|\\.)*+"|'[^']*+')\s*+){200}""")


def flag_options(settings: Iterable[Setting]) -> list[click.Option]:
    """Build one command-line option per setting. Values stay text for `Setting.read` to parse."""
    return [_option(one) for one in settings]


def flag_layer(settings: Iterable[Setting], params: Mapping[str, Any]) -> Layer:
    """Return the settings that were given as command-line flags."""
    return {
        one.key: Given(params[one.field], one.flag)
        for one in settings
        if params.get(one.field) not in {None, ()}
    }


def variable_layer(settings: Sequence[Setting], environ: Mapping[str, str]) -> Layer:
    """Return the settings that were given as `CHRONOS_*` environment variables.

    Raises:
        ConfigError: a variable is unknown. Ignoring a misspelt CHRONOS_DATA_DIR would put the data
            in the wrong place.
    """
    known = {one.variable(PREFIX): one.key for one in settings}
    ours = [
        name
        for name in sorted(environ)
        if name.startswith(PREFIX) and not _is_foreign(name, environ[name], known)
    ]
    unknown = [name for name in ours if name not in known]
    if unknown:
        raise ConfigError([unknown_name(name, "the environment", known) for name in unknown])
    return {known[name]: Given(environ[name], name) for name in ours}


def read_settings_file(path: str) -> bytes:
    """Read a settings file, or just enough of an oversized one for `file_layer` to reject it."""
    with Path(os.path.expanduser(path)).open("rb") as file:  # noqa: PTH111 - never raises
        return file.read(MAX_FILE_BYTES + 1)


def file_layer(settings: Sequence[Setting], content: bytes, path: str) -> Layer:
    """Return the settings in a TOML file. Tables are prefixes: `[ack] timeout` is `ack_timeout`.

    Raises:
        ConfigError: the file is not valid TOML, or has unknown or duplicate keys.
    """
    known = {one.key for one in settings}
    layer: dict[str, Given] = {}
    problems: list[str] = []
    for key, dotted, raw in _flatten(_parse(content, path)):
        if key not in known:
            problems.append(unknown_name(dotted, path, known))
        elif key in layer:
            problems.append(f'"{dotted}" is given twice (in {path}); keep one')
        else:
            layer[key] = Given(raw, path)
    if problems:
        raise ConfigError(problems)
    return layer


def _option(one: Setting) -> click.Option:
    names = [one.flag, one.field]
    if one.default is False:  # A bare flag could not turn off a setting that is on by default.
        return click.Option(names, help=one.about, flag_value="true", type=str, default=None)
    about = f"{one.about}  [{one.kind.show(one.default) or 'none'}]"
    return click.Option(
        names,
        help=about,
        metavar=one.kind.metavar,
        type=str,
        default=None,
        multiple=one.kind.is_list,
    )


def _is_foreign(name: str, value: str, known: Container[str]) -> bool:
    if name in COMMAND_VARIABLES | _PLUGIN_VARIABLES:
        return True
    # For a service named chronos-workers, Kubernetes sets CHRONOS_WORKERS_PORT=tcp://10.0.0.1:80.
    return _INJECTED.fullmatch(name) is not None and (name not in known or "://" in value)


def _parse(content: bytes, path: str) -> dict[str, Any]:
    if len(content) > MAX_FILE_BYTES:
        raise ConfigError(
            [f"{path} is too large for a settings file: at most {MAX_FILE_BYTES} bytes are read"]
        )
    text = ""
    try:
        text = re.sub(r"\r+\n?", "\n", decode_text(content))
        _refuse_deep_key(text, path)
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # An overlong number is a plain ValueError.
        raise ConfigError([f"{path} is not TOML: {error!s:.200}{_culprit(text, error)}"]) from None


def _refuse_deep_key(text: str, path: str) -> None:
    """Refuse a key of hundreds of parts, for which `tomllib` would need quadratic memory."""
    for line in text.split("\n"):
        if not line.lstrip().startswith("#") and _DEEP_KEY.search(line):
            raise ConfigError([f"unknown setting {quoted(line.strip())} in {path}"])


def _culprit(text: str, error: Exception) -> str:
    """Explain a syntax error caused by missing quotes or by pasting from a document."""
    place = re.search(r"at line (\d+), column (\d+)\)$", str(error))
    if place is None:
        return ""
    line = text.split("\n")[int(place[1]) - 1]
    char = line[int(place[2]) - 1 :][:1]
    if line.startswith("```"):
        return "; remove the Markdown code fence"
    if not char.isascii():
        return f"; replace or remove U+{ord(char):04X} {unicodedata.name(char, '')}"
    if re.fullmatch(r"""[\w. ]+=[^"']+""", line) and "overwrite" not in str(error):
        return '; text, durations and sizes need quotes, as in ack_timeout = "30s"'
    return ""


def _flatten(
    table: Mapping[str, Any], prefix: tuple[str, ...] = ()
) -> Iterator[tuple[str, str, Any]]:
    for name, raw in table.items():
        path = (*prefix, name)
        # No setting nests this deep, so anything deeper is reported as an unknown key.
        if isinstance(raw, dict) and len(path) < _DEPTH_MAX:
            yield from _flatten(raw, path)
        else:
            yield "_".join(path), ".".join(path), raw
