"""A node without Linux's calls or without plyvel, and the Python that `make` chooses."""

import errno
import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from chronosdb.wal import OsDisk, os_disk
from tests.process.harness import NodeDied, NodeProcess, chronos, free_port, http_get

FIND_PYTHON = Path(__file__).parents[2] / ".ci/find-python"


@pytest.fixture
def like_macos(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("like_macos")), os.pathsep)


@pytest.mark.soak
@pytest.mark.usefixtures("like_macos")
async def test_the_demo_keeps_its_guarantees_without_linux():
    ended = await chronos("demo", "--seconds", "3", "--limit", "300")
    assert ended.code == 0, ended
    assert "300 events, 0 lost, 0 early" in ended.out


@pytest.mark.long
@pytest.mark.usefixtures("like_macos")
async def test_without_linux_a_node_serves_metrics_and_says_what_it_lacks(tmp_path):
    http = f"127.0.0.1:{free_port()}"
    options = "--http", http, "--async-fsync"
    async with NodeProcess(tmp_path / "data", tmp_path / "log", options) as node:
        await node.start()
        assert (await http_get(http, "/metrics"))[0] == 200
        assert await node.stop() == 0
        assert "this is not Linux" in node.log_text()
        assert "asynchronous fsync is unavailable" in node.log_text()


@pytest.mark.long
@pytest.mark.usefixtures("like_macos")
def test_without_linux_a_worker_process_ends_when_its_supervisors_pipe_closes():
    program = (
        "import time; from chronosdb.node.worker import exit_on_pipe_close;"
        " exit_on_pipe_close(0); print(flush=True); time.sleep(30)"
    )
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.readline()
        assert worker.poll() is None
        worker.stdin.close()
        assert worker.wait() == -signal.SIGKILL


@pytest.mark.long
async def test_without_plyvel_a_node_says_what_to_install(tmp_path, monkeypatch):
    for name in ("plyvel", "plyvel_next"):
        (tmp_path / f"{name}.py").write_text("raise ModuleNotFoundError")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), os.pathsep)
    async with NodeProcess(tmp_path / "data", tmp_path / "log", ("--http", "off")) as node:
        with pytest.raises(NodeDied, match="pip install plyvel"):
            await node.start()
        assert "Traceback" not in node.log_text()


def test_only_an_unsupported_full_fsync_falls_back(tmp_path, monkeypatch):
    codes = [errno.ENOTSUP, errno.EIO]
    fallbacks = []

    def fail(*_):
        raise OSError(codes.pop(0), "F_FULLFSYNC")

    monkeypatch.setattr(os_disk, "_FULL_FSYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fdatasync", fallbacks.append)
    file = OsDisk().open(str(tmp_path / "file"), create=True)
    file.fdatasync()
    with pytest.raises(OSError, match="F_FULLFSYNC"):
        file.fdatasync()
    assert fallbacks == [file.fd]


@pytest.mark.parametrize(
    ("minors", "compiler", "chosen"),
    [((15, 14), "false", 14), ((15, 14), "true", 15), ((13, 15), "false", None)],
)
def test_make_takes_a_python_that_can_have_plyvel(tmp_path, minors, compiler, chosen):
    pythons = {minor: tmp_path / f"python3.{minor}" for minor in minors}
    for minor, path in pythons.items():
        path.write_text(
            f'#!/bin/sh\n"{sys.executable}" -Sc "import sys; sys.version_info = 3, {minor}; $2"'
        )
        path.chmod(0o755)
    ended = subprocess.run(
        [FIND_PYTHON, *pythons.values()],
        env=os.environ | {"CXX": compiler},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.stdout.strip() == str(pythons.get(chosen, ""))
    assert ("libleveldb-dev" in ended.stderr) == (chosen is None) == bool(ended.returncode)
