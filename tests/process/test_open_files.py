"""A node raises its open file limit and uses few descriptors per partition."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.process.conftest import StartNode
from tests.process.harness import client

LIMIT = 64
#: Allowance for the view store, metadata, listeners and pipes.
FILES_OF_A_NODE = 40


@contextmanager
def few_files() -> Iterator[None]:
    """Lower the soft open file limit that child processes inherit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard <= 3 * LIMIT:
        pytest.skip("the system allows too few open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (LIMIT, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def open_files(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


async def test_a_node_raises_its_open_file_limit(start_node: StartNode) -> None:
    with few_files():
        node = await start_node()
    async with client(node) as db:
        await db.create_topic("wide", 2 * LIMIT)
        assert not (await db.publish("wide", b"x")).duplicate


async def test_an_idle_partition_has_one_file_open(start_node: StartNode) -> None:
    """After recovery, each log is open for writing only."""
    node = await start_node()
    async with client(node) as db:
        await db.create_topic("wide", 2 * LIMIT)
        for n in range(2 * LIMIT):
            await db.publish("wide", b"x", key=b"%d" % n)
    await node.kill()
    await node.start()
    async with client(node) as db:
        assert (await db.topic("wide")).partitions == 2 * LIMIT
    assert open_files(node.pid) < 2 * LIMIT + FILES_OF_A_NODE
