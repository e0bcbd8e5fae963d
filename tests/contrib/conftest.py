"""A node and a PostgreSQL server, each shared by the tests of a module."""

import os
import pwd
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from bench.peers.postgres import Postgres, Standby
from chronosdb.contrib.outbox.dsn import open_table
from tests.process.harness import free_port

_numbers = count()


@contextmanager
def running_node(directory: Path, *options: str) -> Iterator[str]:
    """Run a node on loopback, and yield its address."""
    script = Path(sys.executable).with_name("chronos-node")
    command = [script, "--data-dir", directory, "--listen", "127.0.0.1:0", "--http", "off"]
    with subprocess.Popen(
        [*command, *options], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as node:
        try:
            yield node.stdout.readline().split("ready on ")[1].strip()
        finally:
            node.kill()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_node(tmp_path_factory.mktemp("node")) as address:
        yield address


@pytest.fixture
def name() -> str:
    """A name that no other test uses."""
    return f"name{next(_numbers)}"


class PostgresqlServer:
    """A server on loopback, which keeps its data when it is restarted."""

    def __init__(self, home: Path, primary: PostgresqlServer | None) -> None:
        self.port = free_port()
        self.url = f"postgresql://postgres@127.0.0.1:{self.port}"
        self._home = home
        self._peer = Standby(self.port, primary=primary.port) if primary else Postgres(self.port)
        self._peer.prepare(home)

    def start(self) -> None:
        account = pwd.getpwnam(owner) if (owner := self._peer.owner()) else None
        user = {"user": account.pw_uid, "group": account.pw_gid} if account else {}
        command = [*self._peer.command(self._home, durable=True), "-c", "fsync=off"]
        self._process = subprocess.Popen(command, cwd=self._home, stderr=subprocess.DEVNULL, **user)
        _wait_until_ready(self._peer, self._process)

    def stop(self) -> None:
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait()


@contextmanager
def running_postgresql(standby_of: PostgresqlServer | None = None) -> Iterator[PostgresqlServer]:
    if (reason := Postgres.missing()) and "CHRONOSDB_TEST_POSTGRESQL" not in os.environ:
        pytest.skip(reason)
    # Not under pytest's directory, which the server's user cannot enter.
    with tempfile.TemporaryDirectory() as parent:
        (home := Path(parent, "postgresql")).mkdir()
        server = PostgresqlServer(home, standby_of)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@pytest.fixture(scope="module")
def postgresql_server() -> Iterator[str]:
    with running_postgresql() as server:
        yield server.url


def _wait_until_ready(peer: Postgres, process: subprocess.Popen) -> None:
    while process.poll() is None:
        with suppress(Exception):
            peer.ping()
            return
        time.sleep(0.05)
    pytest.fail("PostgreSQL did not start")


@pytest.fixture
def postgresql(postgresql_server: str, name: str) -> str:
    """The DSN of an empty database."""
    import psycopg  # noqa: PLC0415 - slow, and most tests do not need it

    with psycopg.connect(f"{postgresql_server}/postgres", autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return f"{postgresql_server}/{name}"


@pytest.fixture
def sqlite(tmp_path):
    (tmp_path / "shop.db").touch()
    return f"sqlite:///{tmp_path / 'shop.db'}"


@pytest.fixture(params=["sqlite", "postgresql"])
def dsn(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def table(dsn):
    with open_table(dsn) as opened:
        opened.create()
        yield opened
