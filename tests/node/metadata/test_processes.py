"""Metadata in three real processes. For longer runs, see tests.node.metadata.processes."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from tests.node.metadata.processes import NAMES, Processes, torture


@pytest.mark.soak
def test_kill_9_loses_nothing_acknowledged(tmp_path: Path) -> None:
    outages_s = torture(tmp_path, kills=2, seed=5)
    assert max(outages_s) < 10


@pytest.mark.slow
def test_garbage_on_the_peer_port_only_closes_the_connection(tmp_path: Path) -> None:
    cluster = Processes(tmp_path)
    try:
        for name in NAMES:
            with socket.create_connection(("127.0.0.1", cluster.port(name)), 5) as stranger:
                stranger.settimeout(10)
                stranger.sendall(b"\x80\x04\x95" + b"\xff" * 100)
                assert stranger.recv(100) == b""
        cluster.all_tell("view")
        assert [process.answer() for process in cluster.running.values()] == [""] * 3
    finally:
        cluster.stop()
