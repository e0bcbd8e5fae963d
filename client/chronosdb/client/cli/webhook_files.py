"""The values of --header and --secret-file. No error quotes them, because they are secret."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

_FILE_CHARS_MAX: Final = 65_536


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
        with Path(path).open(encoding="utf-8-sig", errors="replace") as file:
            text = file.read(_FILE_CHARS_MAX).strip()
    except OSError as error:
        raise click.BadParameter(f"cannot read the file: {error.strerror}") from None
    if not text:
        raise click.BadParameter("the file is empty")
    return text
