"""Validation of the cluster secret."""

import codecs
import logging
from typing import Final

from chronosdb.node.configuration.settings import ConfigError

logger = logging.getLogger(__name__)

_SECRET_BYTES_MIN: Final = 16
_LOOPBACK: Final = ("localhost", "::1")
_TOO_SHORT: Final = (
    f"the cluster secret must have {_SECRET_BYTES_MIN} bytes or more: make one with"
    " `openssl rand -hex 32`, the same for all nodes"
)
_WHY: Final = (
    "anyone who reaches that port could join the cluster; set the same secret on all nodes,"
    " or listen on 127.0.0.1"
)


def unreadable(setting: str, path: str, error: OSError) -> ConfigError:
    """Return the error for a secret's file. A value that may be the secret itself is left out."""
    if len(path) < _SECRET_BYTES_MIN:
        return ConfigError([f"cannot read {setting} {path}: {error.strerror}"])
    return ConfigError([f"cannot read {setting}: {error.strerror}; it takes the path of a file"])


def check_secret(host: str, secret: bytes) -> None:
    """Raise ConfigError if the secret is too short, or is missing for a non-loopback `host`."""
    if secret and len(secret) < _SECRET_BYTES_MIN:
        raise ConfigError([_TOO_SHORT])
    if not secret and not (host in _LOOPBACK or host.startswith("127.")):
        raise ConfigError([f"listening for peers on {host} needs a cluster secret: {_WHY}"])


def warn_of_byte_order_mark(setting: str, path: str, secret: bytes) -> None:
    """Log a warning if an editor put an invisible mark at the start of the secret.

    The mark is not dropped: that would split a cluster whose files all have it during an upgrade.
    """
    if secret.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        logger.warning(
            "%s %s starts with a byte order mark, which counts as part of the"
            " secret; if other nodes refuse this one, save the file as UTF-8 without the mark",
            setting,
            path,
        )
