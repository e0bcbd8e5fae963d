"""The process's limit on open files; every partition log and connection needs a descriptor."""

import logging
from contextlib import suppress
from typing import Final

# Windows lacks this module. It runs only the nodes of `chronosdb.testing`, which open no files.
try:
    import resource
except ModuleNotFoundError:
    _HAS_LIMIT = False
else:
    _HAS_LIMIT = True

logger = logging.getLogger(__name__)

#: An eighth of the limit, within these bounds, is reserved for logs, views and peers. Client
#: connections may not use it.
_RESERVED_SHARE: Final = 8
_RESERVED_MIN: Final = 32
_RESERVED_MAX: Final = 4096
#: The limit that every version of macOS accepts.
_OPEN_MAX: Final = 10_240


def raise_limit() -> None:
    """Raise the soft limit on open files to the hard limit.

    The usual default of 1,024 exists for select(2), and is too low for a node with many partitions.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError) as error:
        # Some systems, such as macOS, report "unlimited" but reject that value.
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, _OPEN_MAX), hard))
            return
        logger.info("cannot raise the limit of %d open files: %s", soft, error)


def is_reserved(descriptor: int, *, monitoring: bool = False) -> bool:
    """Return whether a new connection must be closed to keep file descriptors free for data files.

    The system hands out the lowest free number, so a high one means that all below it are in use.
    Health and metrics connections (`monitoring`) may use half of the reserved descriptors.
    """
    if not _HAS_LIMIT:
        return False
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return False
    reserved = min(max(limit // _RESERVED_SHARE, _RESERVED_MIN), _RESERVED_MAX)
    return descriptor >= limit - (reserved // 2 if monitoring else reserved)
