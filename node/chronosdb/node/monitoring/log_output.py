"""The log of a node's process. Lines that nobody had read at exit are written by the next start."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from chronosdb.client.runtime.log_queue import LogQueue
from chronosdb.node.configuration.config import Config
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.runtime.log_format import JsonLines, TextLines

UNWRITTEN: Final = "unwritten-log"


@contextmanager
def to_standard_error(config: Config, worker: str) -> Iterator[LogQueue]:
    """Set up logging. `worker` labels the lines of a worker process."""
    queue = LogQueue(sys.stderr.fileno())
    queue.setFormatter(JsonLines(worker) if config.log_format == "json" else TextLines(worker))
    logging.basicConfig(level=config.log_level.upper(), handlers=[queue])
    # PySyncObj logs internal details; the node logs the relevant events itself.
    logging.getLogger("pysyncobj").setLevel(logging.ERROR)
    path = Path(config.data_dir, UNWRITTEN)
    with suppress(OSError):
        for line in path.read_bytes().splitlines():
            queue.write(line.decode(errors="replace"), is_audit=True)
        path.unlink()
    try:
        yield queue
    finally:
        queue.flush()
        if unwritten := queue.take_unwritten():
            with suppress(OSError):  # There is nowhere left to report this.
                path.touch(0o600)
                path.write_bytes(unwritten)


def metrics() -> list[Metric]:
    """Count the lines that this process has dropped."""
    queues = [one for one in logging.getLogger().handlers if isinstance(one, LogQueue)]
    samples = [
        (("log",), sum(one.lines.dropped for one in queues)),
        (("audit",), sum(one.audit.dropped for one in queues)),
    ]
    text = "Log lines and audit records that standard error did not take."
    return [Metric("log_lines_dropped", text, ["kind"], samples, counts=True)]
