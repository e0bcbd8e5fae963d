"""Reading of the administrator's token file."""

from typing import Final

from chronosdb.node.configuration.secret import unreadable
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.wal import Disk
from chronosdb.wire.limits import MAX_TOKEN_CHARS
from chronosdb.wire.text import decode_text

_CHARS_MIN: Final = 16


def read_admin_token(disk: Disk, path: str) -> str | None:
    """Return the token in a file, or None if `path` is empty.

    Raises:
        ConfigError: the file is unreadable, or holds no usable token.
    """
    if not path:
        return None
    try:
        token = decode_text(disk.read_file(path)).strip()
    except OSError as error:
        raise unreadable("admin_token_file", path, error) from None
    except ValueError:
        token = ""
    if not _CHARS_MIN <= len(token) <= MAX_TOKEN_CHARS:
        problem = (
            f"admin_token_file {path} must hold a random text of {_CHARS_MIN} to {MAX_TOKEN_CHARS}"
            " characters: make one with `openssl rand -hex 32`, the same for all nodes"
        )
        raise ConfigError([problem])
    return token
