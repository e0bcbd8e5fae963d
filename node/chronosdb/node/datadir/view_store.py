"""Opens the key-value store of views (state derived from the logs), discarding it if corrupt.

Views can always be rebuilt from the logs, so all corruption is handled alike: the node stops and
leaves a marker file, and the next start begins with an empty store.
"""

import logging
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final

import trio

from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import Disk, KeyValue, ViewsCorrupt
from chronosdb.wal.layout import DataDir, join

logger = logging.getLogger(__name__)

_MARKER_SUFFIX: Final = ".doubtful"
_CRASH_REPORT: Final = "crash-report"
#: LevelDB maps its tables into memory, so a bad sector in one kills the process with SIGBUS.
_SIGBUS_REPORT: Final = "Fatal Python error: Bus error"


@contextmanager
def open_views(env: Environment, data_dir: DataDir, write_buffer_bytes: int) -> Iterator[KeyValue]:
    """Open the store of log-derived state, starting empty if it is missing or was corrupt.

    Raises:
        ViewsCorrupt: the store reported corruption, and the `with` block was cancelled.
    """
    marker = data_dir.views + _MARKER_SUFFIX
    crash_report = join(data_dir.path, _CRASH_REPORT)
    if report := _read_crash_report(env.disk, crash_report):
        for line in filter(None, report.splitlines()):
            logger.error("the last run of this node crashed: %s", line)
    if _SIGBUS_REPORT in report:
        env.disk.write_file_atomic(marker, b"")
    if env.disk.exists(marker):
        logger.warning(
            "the key-value store in %s was found corrupt before this restart; it is being"
            " rebuilt from the logs",
            data_dir.views,
        )
        env.discard_views(data_dir.views)
        env.disk.unlink(marker)
    try:
        with (
            env.record_crashes(crash_report),
            closing(env.open_views(data_dir.views, write_buffer_bytes)) as views,
            _fail_on_corruption(views),
        ):
            yield views
    except BaseException as error:
        if _is_views_corruption(error):
            env.disk.write_file_atomic(marker, b"")
        raise


@contextmanager
def _fail_on_corruption(views: KeyValue) -> Iterator[None]:
    """Cancel the `with` block and raise ViewsCorrupt if the key-value store reports corruption.

    This happens even if code inside the block catches the store's error.
    """
    errors: list[ViewsCorrupt] = []
    token = trio.lowlevel.current_trio_token()
    scope = trio.CancelScope()

    def cancel(error: ViewsCorrupt) -> None:
        errors.append(error)
        token.run_sync_soon(scope.cancel)

    views.on_corruption(cancel)
    with scope:
        yield
    if errors:
        raise errors[0]


def _read_crash_report(disk: Disk, path: str) -> str:
    with suppress(OSError):
        if disk.exists(path):
            return disk.read_file(path).decode(errors="replace").strip()
    return ""


def _is_views_corruption(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_views_corruption, error.exceptions))
    return isinstance(error, ViewsCorrupt)
