"""A node that cannot start prints a one-line error and exits with 1 or 2."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.process.conftest import StartNode
from tests.process.harness import NodeDied, client, free_port, http_get


def last_line(error: NodeDied) -> str:
    """Return the node's last output line, and assert that there is no traceback."""
    assert "Traceback" not in str(error)
    return str(error).splitlines()[-1]


@pytest.mark.long
async def test_health_and_readiness(start_node: StartNode) -> None:
    address = f"127.0.0.1:{free_port()}"
    await start_node("--http", address)
    assert await http_get(address, "/health") == (200, "OK")
    assert await http_get(address, "/ready") == (200, "READY")
    assert (await http_get(address, "/nope"))[0] == 404


@pytest.mark.soak
async def test_a_port_in_use(start_node: StartNode, tmp_path: Path) -> None:
    """The second node reports the address, and the first keeps running."""
    first = await start_node()
    with pytest.raises(NodeDied) as refused:
        await start_node("--listen", first.address, data_dir=tmp_path / "other")
    assert refused.value.node_code == 1
    assert "error" in last_line(refused.value)
    assert first.address in last_line(refused.value)
    async with client(first) as db:
        await db.ping()


@pytest.mark.soak
async def test_an_http_port_in_use(start_node: StartNode, tmp_path: Path) -> None:
    first = await start_node()
    with pytest.raises(NodeDied) as refused:
        await start_node("--http", first.address, data_dir=tmp_path / "other")
    assert refused.value.node_code == 1
    assert first.address in last_line(refused.value)


@pytest.mark.soak
async def test_a_second_node_on_one_directory(start_node: StartNode) -> None:
    """The second node reports which process holds the lock, and the first keeps running."""
    first = await start_node()
    with pytest.raises(NodeDied) as refused:
        await start_node()
    assert refused.value.node_code == 1
    assert f"in use by process {first.pid}" in last_line(refused.value)
    async with client(first) as db:
        await db.ping()


@pytest.mark.soak
async def test_a_directory_of_another_node(start_node: StartNode) -> None:
    """A node id mismatch is a configuration error, so the exit code is 2."""
    first = await start_node("--node-id", "ann")
    assert await first.stop() == 0
    with pytest.raises(NodeDied) as refused:
        await start_node("--node-id", "bob")
    assert refused.value.node_code == 2
    assert "belongs to node 'ann', not to 'bob'" in last_line(refused.value)


@contextmanager
def read_only(directory: Path) -> Iterator[None]:
    """Mount `directory` read-only, or skip the test if mounting is not permitted."""
    directory.mkdir()
    for command in (
        ["mount", "--bind", str(directory), str(directory)],
        ["mount", "-o", "remount,ro,bind", str(directory)],
    ):
        done = subprocess.run(command, capture_output=True, check=False)
        if done.returncode:
            pytest.skip(f"{' '.join(command)}: {done.stderr.decode().strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", str(directory)], check=True)


@pytest.mark.long
async def test_a_read_only_directory(start_node: StartNode, tmp_path: Path) -> None:
    directory = tmp_path / "read-only"
    with read_only(directory), pytest.raises(NodeDied) as refused:
        await start_node(data_dir=directory)
    assert refused.value.node_code == 1
    assert "Read-only file system" in last_line(refused.value)
    assert str(directory) in last_line(refused.value)
