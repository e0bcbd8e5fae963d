"""How many files the process may have open: each partition's log is one, each connection another."""

from __future__ import annotations

import logging
import resource
from typing import Final

logger = logging.getLogger(__name__)

#: The share of the limit that connections leave to logs, views and peers, and its bounds.
_RESERVED_SHARE: Final = 8
_RESERVED_MIN: Final = 32
_RESERVED_MAX: Final = 4096


def raise_limit() -> None:
    """Allow as many as the system lets this user have.

    What shells start with is often 1,024, for the sake of programs that use select(2); a node with as many
    partitions would end for want of a file.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError) as error:
        # Some systems say "unlimited" and do not mean it.
        logger.info("at most %d open files: the limit cannot be raised: %s", soft, error)


def is_reserved(descriptor: int, *, monitoring: bool = False) -> bool:
    """Tell whether a new connection must give this descriptor back, so that files can be opened.

    The system hands out the lowest free number, so a high one means that all below it are in use.
    `monitoring` connections may use half of the reserve: they must work while clients are refused.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return False
    reserved = min(max(limit // _RESERVED_SHARE, _RESERVED_MIN), _RESERVED_MAX)
    return descriptor >= limit - (reserved // 2 if monitoring else reserved)
