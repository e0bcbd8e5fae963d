"""Redis with an append-only file that is synced before every reply.

The delay queue is the usual design: a Lua script moves due events from a sorted set to a stream
with a consumer group.
"""

import importlib.util
import socket
import sys
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Self

from bench.errors import BenchError
from bench.host import free_ports
from bench.lab import Lab
from bench.peers.item import Item
from bench.peers.peer import Lane, Peer, SocketLane, lacks
from bench.peers.server import Server
from bench.peers.wire import dial, pipeline, receive

#: Events that one XREADGROUP takes.
TAKEN: Final = 1000
WAIT_MS: Final = 500

#: Appends a batch of immediately due events to the stream.
_ADD: Final = b"""
for i = 1, #ARGV do redis.call('XADD', KEYS[1], '*', 'p', ARGV[i]) end
return #ARGV
"""


class Redis(Peer):
    """The Redis adapter. `redis_mover.py` moves due events to the stream."""

    name = "Redis"

    @classmethod
    def missing(cls) -> str | None:
        if importlib.util.find_spec("hiredis") is None:
            return "hiredis is not installed: pip install hiredis, or make bench-peers"
        return lacks("redis-server", "redis-server")

    def command(self, home: Path, *, durable: bool) -> list[str]:
        """Build the command line. With `durable`, Redis syncs once per event loop iteration."""
        settings = {
            "port": str(self.port),
            "bind": "127.0.0.1",
            "dir": str(home),
            "save": "",
            "appendonly": "yes",
            "appendfsync": "always" if durable else "no",
        }
        return ["redis-server", *(word for key in settings for word in (f"--{key}", settings[key]))]

    def helper(self) -> list[str]:
        return [sys.executable, "-m", "bench.peers.redis_mover", str(self.port)]

    def ping(self) -> None:
        """Send PING, which fails while Redis is loading its data."""
        with Connection(self.port) as redis:
            redis.ask(b"PING")

    def setup(self) -> None:
        with Connection(self.port) as redis:
            redis.ask(b"XGROUP", b"CREATE", b"out", b"bench", b"0", b"MKSTREAM")

    def pending(self) -> int:
        with Connection(self.port) as redis:
            return int(redis.ask(b"ZCARD", b"due"))

    def publish(self, batches: Iterable[list[Item]], batch: int, in_flight: int) -> None:
        """Send each batch as one ZADD, or as one script call if it is due immediately."""
        del batch
        with dial(self.port) as wire:
            pipeline(wire, ((_batch(items), 1) for items in batches), _Counter(), in_flight)

    def lane(self) -> Lane:
        return SocketLane(dial(self.port), lambda one: _batch([one]), _Counter())

    def consume(self) -> Generator[list[bytes]]:
        """Pipeline the previous batch's acks with the next read."""
        words = (b"GROUP", b"bench", b"c", b"COUNT", b"%d" % TAKEN, b"BLOCK", b"%d" % WAIT_MS)
        read = request(b"XREADGROUP", *words, b"STREAMS", b"out", b">")
        with Connection(self.port) as redis:
            acks = b""
            while True:
                redis.send(acks + read)
                if acks:
                    redis.response()
                streams = redis.response()
                entries = streams[0][1] if streams else []
                yield [fields[1] for _, fields in entries]
                ids = [entry for entry, _ in entries]
                acks = request(b"XACK", b"out", b"bench", *ids) if ids else b""


class _PlainRedis(Redis):
    """Redis without our scheduler, and without the library that our adapter needs."""

    def helper(self) -> None:
        return None

    def ping(self) -> None:
        with dial(self.port) as wire:
            wire.sendall(b"PING\r\n")
            if not receive(wire).startswith(b"+PONG"):
                raise BenchError("Redis is still loading")


@contextmanager
def plain_redis(lab: Lab) -> Iterator[int]:
    """Run a Redis for a job queue that has its own client, and yield its port."""
    if problem := lacks("redis-server", "redis-server"):
        raise BenchError(problem)
    with lab.home() as home:
        server = Server(peer := _PlainRedis(*free_ports(1)), home)
        try:
            server.start(durable=True)
            yield peer.port
        finally:
            server.kill()


def request(*words: bytes) -> bytes:
    """Encode one command in the Redis protocol."""
    parts = [b"*%d\r\n" % len(words)]
    parts += [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]
    return b"".join(parts)


def _batch(items: list[Item]) -> bytes:
    """Encode a batch in which either all events or none have a due time."""
    if not items[0].due_ms:
        return request(b"EVAL", _ADD, b"1", b"out", *(one.payload for one in items))
    pairs = (word for one in items for word in (b"%d" % one.due_ms, one.payload))
    return request(b"ZADD", b"due", *pairs)


def _reader() -> Any:
    import hiredis  # noqa: PLC0415 - optional dependency

    return hiredis.Reader()


@dataclass
class _Counter:
    """A counter of successful responses."""

    reader: Any = field(default_factory=_reader)

    def __call__(self, data: bytes) -> int:
        """Count the responses that `data` completes; raise BenchError on an error response."""
        self.reader.feed(data)
        count = 0
        while (reply := self.reader.gets()) is not False:
            _check(reply)
            count += 1
        return count


class Connection:
    """A blocking Redis connection. As a context manager, it closes on exit."""

    def __init__(self, port: int) -> None:
        self._wire: socket.socket = dial(port)
        self._reader = _reader()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._wire.close()

    def send(self, data: bytes) -> None:
        """Send encoded requests without reading their responses."""
        self._wire.sendall(data)

    def response(self) -> Any:
        """Read the next response; raise BenchError if it is an error."""
        while (reply := self._reader.gets()) is False:
            self._reader.feed(receive(self._wire))
        return _check(reply)

    def ask(self, *words: bytes) -> Any:
        """Send one command and return its response."""
        self.send(request(*words))
        return self.response()


def _check(reply: Any) -> Any:
    if isinstance(reply, Exception):
        raise BenchError(f"redis error: {reply}")
    return reply
