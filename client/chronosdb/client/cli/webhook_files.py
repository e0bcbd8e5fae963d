"""The values of --header and --secret-file. No error quotes them, because they are secret."""

from collections.abc import Sequence

import click

from chronosdb.common.credentials import read_secret_file
from chronosdb.wire.errors import InvalidArgument


def read_headers(given: Sequence[str]) -> dict[str, str] | None:
    """Parse "NAME: VALUE" texts and @FILE references. Return None if there are none."""
    if not given:
        return None
    headers: dict[str, str] = {}
    for text in given:
        for line in filter(str.strip, _read(text[1:]).splitlines()) if text[:1] == "@" else [text]:
            name, colon, value = (part.strip() for part in line.partition(":"))
            if not colon or name in headers:
                raise click.BadParameter("write each header once, as 'NAME: VALUE'")
            headers[name] = value
    return headers


def read_secret(path: str | None) -> str | None:
    """Return the text in a file, if one is named."""
    return None if path is None else _read(path)


def _read(path: str) -> str:
    try:
        return read_secret_file(path, "the file")
    except InvalidArgument as error:
        raise click.BadParameter(error.message) from None
