"""Repository paths and file helpers for the tidy tests."""

import ast
import re
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
_RECORDED = "tests/released/*/program.py"
SOURCE_FOLDERS = ("client", "node", "raft", "sched", "wal")
PACKAGES = (
    "client/chronosdb/client",
    "client/chronosdb/common",
    "client/chronosdb/contrib",
    "client/chronosdb/wire",
    "node/chronosdb/node",
    "node/chronosdb/testing",
    "raft/chronosdb/raft",
    "sched/chronosdb/sched",
    "wal/chronosdb/wal",
)
#: The files that may touch the outside world, and why.
SEAMS = {
    "client/chronosdb/client/cli/worker/monitoring.py": "the worker's HTTP listener",
    "client/chronosdb/client/cli/worker/pool.py": "the worker's processes",
    "client/chronosdb/client/cli/worker/process.py": "the wait for a node, outside the event loop",
    "client/chronosdb/client/runtime/asyncio_stream.py": "the client's sockets on asyncio",
    "client/chronosdb/client/runtime/log_queue.py": "the thread that writes to standard error",
    "client/chronosdb/client/runtime/seams.py": "the client's clock, randomness and network",
    "client/chronosdb/client/runtime/threads.py": "the client's threads",
    "client/chronosdb/contrib/celery/runtime.py": "the Celery transport's waits and threads",
    "client/chronosdb/contrib/outbox/runtime.py": "the outbox relay's deadlines and threads",
    "node/chronosdb/node/runtime/clocks/clock.py": "the node's clock",
    "node/chronosdb/node/runtime/loop/driver.py": "the monotonic clock of a real node's event loop",
    "node/chronosdb/node/runtime/environment.py": "the node's network and randomness",
    "node/chronosdb/node/runtime/network/socket_passing.py": "the sockets that a supervisor passes on",
    "node/chronosdb/node/runtime/network/streams.py": "the node's sockets",
    "node/chronosdb/node/runtime/disk/threads.py": "the node's threads",
    "node/chronosdb/node/runtime/disk/loop_reads.py": "which thread may abandon its reads",
    "node/chronosdb/node/runtime/disk/watched_views.py": "the lock of an abandoned read",
    "node/chronosdb/testing/local_node.py": "the thread and the clock of a node in a test",
    "node/chronosdb/testing/loopback.py": "the sockets of that node",
    "node/chronosdb/testing/thread_pacing.py": "recognizes a test's threads",
    "node/chronosdb/testing/random_source.py": "seeded randomness for tests",
    "wal/chronosdb/wal/os_disk.py": "the disk",
}


def python_files(*folders: str) -> list[str]:
    """List the Python files in these folders, relative to the repository root."""
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    ours = (
        path for path in paths if "node_modules" not in path.parts and not path.match(_RECORDED)
    )
    return sorted(str(path.relative_to(ROOT)) for path in ours)


SOURCES = python_files(*SOURCE_FOLDERS)
EVERYTHING = python_files(*SOURCE_FOLDERS, "tests", "bench")


def read(path: str) -> str:
    return (ROOT / path).read_text()


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield all nested statements. Unlike `ast.walk`, skip the far more numerous expressions."""
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, block, ()):
            yield child
            yield from statements(child)


@cache
def pyproject() -> dict[str, Any]:
    return tomllib.loads(read("pyproject.toml"))


def requirement_name(requirement: str) -> str:
    """Return a requirement's lowercase name, such as pysyncobj for PySyncObj==0.3.17."""
    found = re.match(r"[A-Za-z0-9._-]+", requirement)
    assert found is not None
    return found[0].lower()
