"""Reading of the small, versioned JSON files in a data directory."""

from typing import Protocol

import msgspec

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.wal import Disk
from chronosdb.wire.unreadable import UNREADABLE


class HasFormat(Protocol):
    """File contents that carry a format version."""

    @property
    def format(self) -> int:
        """The version of the file's format."""


def read_json_file[F: HasFormat](
    disk: Disk, path: str, decoder: msgspec.json.Decoder[F], known: int
) -> F | None:
    """Decode a versioned JSON file, or return None if it does not exist.

    Raises:
        ConfigError: the file is malformed, or its format version is unsupported (above `known`).
    """
    if not disk.exists(path):
        return None
    try:
        file = decoder.decode(disk.read_file(path))
    except UNREADABLE as error:
        raise ConfigError([f"{path} cannot be read: {error}"]) from None
    if not 1 <= file.format <= known:
        formats = "1" if known == 1 else f"1 to {known}"
        problem = f"{path} has format {file.format}; this version reads {formats}"
        raise ConfigError([f"{problem}: start the version that wrote it, or a newer one"])
    return file
