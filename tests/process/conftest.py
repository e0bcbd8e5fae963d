"""Fixtures that start and stop node processes."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Protocol

import pytest

from bench import node_process
from tests.process.harness import NodeProcess, free_port


class StartNode(Protocol):
    """A callable that starts a node and waits until it is ready."""

    async def __call__(
        self, *options: str, data_dir: Path | None = None, wrapper: tuple[str, ...] = ()
    ) -> NodeProcess: ...


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """The address of a node that a module's tests share."""
    with node_process.NodeProcess(tmp_path_factory.mktemp("server")) as node:
        yield node.address


@pytest.fixture
async def start_node(tmp_path: Path) -> AsyncIterator[StartNode]:
    """Start nodes, by default on one shared data directory, and stop them after the test."""
    async with AsyncExitStack() as stack:

        async def start(
            *options: str, data_dir: Path | None = None, wrapper: tuple[str, ...] = ()
        ) -> NodeProcess:
            http = () if "--http" in options else ("--http", "off")
            node = NodeProcess(
                data_dir or tmp_path / "data",
                tmp_path / "node.log",
                (*http, *options),
                wrapper=wrapper,
            )
            # A reserved port, which no other process is given while the node restarts.
            node.address = f"127.0.0.1:{free_port()}"
            await stack.enter_async_context(node)
            await node.start()
            return node

        yield start
