"""PostgreSQL as a delay queue: a table indexed by due time and polled with SKIP LOCKED."""

import importlib.util
import os
import pwd
import shutil
import struct
import subprocess
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from threading import Lock
from typing import Any, Final

from bench.errors import BenchError
from bench.peers.item import Item
from bench.peers.peer import Lane, Peer

#: The polling interval trades lateness against idle CPU use.
POLL_S: Final = 0.005
#: Concurrent COPY connections. More do not help on two cores.
WRITERS: Final = 3

#: COPY in its binary form: rows of id, due time in µs since 2000, payload.
_EPOCH_MS: Final = 946_684_800_000
_ROW: Final = struct.Struct(">hiqiqi")
_BEGIN: Final = b"PGCOPY\n\xff\r\n\0" + bytes(8)
_END: Final = b"\xff\xff"

_TABLE: Final = b"""
CREATE TABLE event (id bigint PRIMARY KEY, due timestamptz NOT NULL, payload bytea NOT NULL);
CREATE INDEX ON event (due);
"""
_INSERT: Final = b"INSERT INTO event VALUES ($1, $2, $3) ON CONFLICT DO NOTHING"
TAKE_ROWS: Final = 500
TAKE: Final = (
    b"""
DELETE FROM event WHERE ctid = ANY (ARRAY (
    SELECT ctid FROM event WHERE due <= now() ORDER BY due LIMIT %d FOR UPDATE SKIP LOCKED
)) RETURNING payload
"""
    % TAKE_ROWS
)


class Postgres(Peer):
    """PostgreSQL with Debian's default settings, including synchronous_commit."""

    name = "PostgreSQL"

    @classmethod
    def missing(cls) -> str | None:
        if importlib.util.find_spec("psycopg") is None:
            return "psycopg is not installed: pip install 'psycopg[binary]', or make bench-peers"
        if _program("postgres") is None or _program("initdb") is None:
            return "postgres is not installed: apt-get install postgresql, or make bench-peers"
        return None

    def owner(self) -> str | None:
        """Use the postgres account under root, because the server refuses to run as root."""
        return "postgres" if os.getuid() == 0 else None

    def prepare(self, home: Path) -> None:
        """Create the data directory as the server's user."""
        data = home / "data"
        owner = self.owner()
        data.mkdir(mode=0o700)
        ownership: dict[str, Any] = {}
        if owner is not None:
            account = pwd.getpwnam(owner)
            os.chown(data, account.pw_uid, account.pw_gid)
            # Both directories were created private. TMPDIR itself must already be accessible.
            home.chmod(0o755)
            home.parent.chmod(0o755)
            ownership = {"user": account.pw_uid, "group": account.pw_gid}
        name, *options = self._creation()
        command = [str(_program(name)), "-D", str(data), "-U", "postgres", "--no-sync", *options]
        done = subprocess.run(command, cwd=home, capture_output=True, check=False, **ownership)
        if done.returncode:
            raise BenchError(f"{name}: {done.stderr.decode(errors='replace')[-500:]}")

    def _creation(self) -> list[str]:
        """Return the program that creates the data directory, and its own options."""
        return ["initdb", "-A", "trust"]

    def command(self, home: Path, *, durable: bool) -> list[str]:
        """Build the command line. Durability is always on, because it costs little here."""
        del durable
        settings = ["listen_addresses=127.0.0.1", "unix_socket_directories=", "fsync=on"]
        options = [word for setting in settings for word in ("-c", setting)]
        return [
            str(_program("postgres")), "-D", str(home / "data"), "-p", str(self.port), *options,
        ]  # fmt: skip

    def ping(self) -> None:
        self._request(b"SELECT 1")

    def setup(self) -> None:
        self._request(_TABLE)

    def require_a_standby(self) -> None:
        """Make each commit wait until one standby has synced it."""
        self._request(b"ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
        self._request(b"SELECT pg_reload_conf()")

    def pending(self) -> int:
        return int(self._request(b"SELECT count(*) FROM event WHERE due > now()").get_value(0, 0))

    def publish(self, batches: Iterable[list[Item]], batch: int, in_flight: int) -> None:
        """Store each batch with one COPY transaction, or single events with INSERT."""
        source = iter(batches)
        lock = Lock()

        def write() -> None:
            with self._link() as link:
                store = _copier(link) if batch > 1 else _inserter(link)
                while True:
                    with lock:
                        items = next(source, None)
                    if items is None:
                        return
                    store(items)

        writers = min(in_flight, WRITERS) if batch > 1 else in_flight
        with ThreadPoolExecutor(writers) as pool:
            for done in [pool.submit(write) for _ in range(writers)]:
                done.result()

    def lane(self) -> Lane:
        return _InsertLane(self._dial())

    def consume(self) -> Generator[list[bytes]]:
        """Delete due rows, yield them, then commit, so that a crash causes redelivery."""
        self._request(b"ANALYZE event")
        with self._link() as link:
            _checked(link.prepare(b"take", TAKE))
            link.enter_pipeline_mode()
            last = b"SELECT 1"
            while True:
                link.send_query_params(last, None)
                link.send_query_params(b"BEGIN", None)
                link.send_query_prepared(b"take", [], result_format=1)
                link.pipeline_sync()
                taken = _until_sync(link)[2]
                yield [taken.get_value(row, 0) for row in range(taken.ntuples)]
                last = b"COMMIT"
                if not taken.ntuples:
                    time.sleep(POLL_S)

    def _dial(self) -> Any:
        from psycopg import pq  # noqa: PLC0415 - optional dependency

        words = f"host=127.0.0.1 port={self.port} user=postgres dbname=postgres sslmode=disable"
        link = pq.PGconn.connect(words.encode())
        if link.status != pq.ConnStatus.OK:
            raise BenchError(f"PostgreSQL error: {link.error_message.decode()}")
        return link

    @contextmanager
    def _link(self) -> Iterator[Any]:
        link = self._dial()
        try:
            yield link
        finally:
            link.finish()

    def _request(self, query: bytes) -> Any:
        with self._link() as link:
            return _checked(link.exec_(query))


@dataclass(frozen=True)
class Standby(Postgres):
    """A streaming replica of the server at the port `primary`."""

    primary: int = 0

    def _creation(self) -> list[str]:
        return ["pg_basebackup", "-R", "-c", "fast", "-h", "127.0.0.1", "-p", str(self.primary)]


def _program(name: str) -> str | None:
    """Find a server program, which Debian installs outside PATH."""
    places = sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")), reverse=True)
    return shutil.which(name, path=os.pathsep.join(places)) or shutil.which(name)


def _due_us(one: Item) -> int:
    """Return the due time in µs since 2000; the current time if the item has none."""
    return ((one.due_ms or time.time_ns() // 1_000_000) - _EPOCH_MS) * 1000


def _row(one: Item) -> bytes:
    return _ROW.pack(3, 8, one.number, 8, _due_us(one), len(one.payload)) + one.payload


def _copier(link: Any) -> Callable[[list[Item]], None]:
    """Return a function that stores a batch with one COPY."""

    def copy(items: list[Item]) -> None:
        _checked(link.exec_(b"COPY event FROM STDIN (FORMAT binary)"))
        link.put_copy_data(_BEGIN + b"".join(map(_row, items)) + _END)
        link.put_copy_end()
        while result := link.get_result():
            _checked(result)

    return copy


def _values(one: Item) -> list[bytes]:
    return [struct.pack(">q", one.number), struct.pack(">q", _due_us(one)), one.payload]


def _inserter(link: Any) -> Callable[[list[Item]], None]:
    """Return a function that stores events with one INSERT each."""
    _checked(link.prepare(b"insert", _INSERT))

    def insert(items: list[Item]) -> None:
        for one in items:
            _checked(link.exec_prepared(b"insert", _values(one), [1, 1, 1]))

    return insert


class _InsertLane:
    """A `Lane` that runs one non-blocking INSERT transaction at a time."""

    def __init__(self, link: Any) -> None:
        self._link = link
        _checked(link.prepare(b"insert", _INSERT))
        link.nonblocking = 1

    def fileno(self) -> int:
        return int(self._link.socket)

    def send(self, one: Item) -> None:
        self._link.send_query_prepared(b"insert", _values(one), [1, 1, 1])
        self._link.flush()

    def acks(self) -> int:
        self._link.consume_input()
        count = 0
        while not self._link.is_busy():
            result = self._link.get_result()
            if result is None:
                break
            _checked(result)
            count += 1
        return count

    def close(self) -> None:
        self._link.finish()


def _until_sync(link: Any) -> list[Any]:
    """Collect results up to the next pipeline sync point."""
    found: list[Any] = []
    while True:
        result = link.get_result()
        if result is None:
            continue
        if _status(result) == "PIPELINE_SYNC":
            return found
        found.append(_checked(result))


def _checked(result: Any) -> Any:
    if _status(result) in {"FATAL_ERROR", "BAD_RESPONSE", "PIPELINE_ABORTED"}:
        raise BenchError(f"PostgreSQL error: {result.error_message.decode()}")
    return result


def _status(result: Any) -> str:
    from psycopg import pq  # noqa: PLC0415 - as above

    name: str = pq.ExecStatus(result.status).name
    return name
