"""beanstalkd with -f0: a work queue with delayed jobs; an fsync for every put and every delete."""

import re
import socket
import time
from collections.abc import Generator, Iterable
from math import ceil
from pathlib import Path
from typing import Final

from bench.errors import BenchError
from bench.peers.item import Item
from bench.peers.peer import Lane, Peer, SocketLane, lacks
from bench.peers.wire import Lines, dial, pipeline, receive

#: Jobs reserved, and deleted, in one round trip.
TAKEN: Final = 100
#: The lease on a reserved job (time to run).
LEASE_S: Final = 120

_DELAYED: Final = re.compile(rb"current-jobs-delayed: (\d+)\r?\n")


class Beanstalkd(Peer):
    """The beanstalkd adapter. Delays are rounded up to whole seconds, so no job is early."""

    name = "beanstalkd -f0"
    slow = True

    @classmethod
    def missing(cls) -> str | None:
        return lacks("beanstalkd", "beanstalkd")

    def command(self, home: Path, *, durable: bool) -> list[str]:
        """Build the command line; -F disables fsync."""
        sync = "-f0" if durable else "-F"
        return ["beanstalkd", "-b", str(home), sync, "-l", "127.0.0.1", "-p", str(self.port)]

    def ping(self) -> None:
        """Request statistics, because beanstalkd has no ping."""
        self.pending()

    def setup(self) -> None:
        """Do nothing: the `default` tube always exists."""

    def pending(self) -> int:
        with dial(self.port) as wire:
            wire.sendall(b"stats-tube default\r\n")
            reply = b""
            while not (found := _DELAYED.search(reply)):
                reply += receive(wire)
            return int(found[1])

    def publish(self, batches: Iterable[list[Item]], batch: int, in_flight: int) -> None:
        """Send each batch as a sequence of puts in one write."""
        requests = ((b"".join(map(_put_now, items)), len(items)) for items in batches)
        with dial(self.port) as wire:
            pipeline(wire, requests, Lines(b"INSERTED"), batch * in_flight)

    def lane(self) -> Lane:
        return SocketLane(dial(self.port), _put_now, Lines(b"INSERTED"))

    def consume(self) -> Generator[list[bytes]]:
        """Pipeline the previous batch's deletes with the next batch's reserves."""
        with dial(self.port) as wire:
            replies = Replies(wire)
            deletes: list[bytes] = []
            waiting = True
            while True:
                # Block for one job only; blocking reserves would return jobs one at a time.
                asked = 1 if waiting else TAKEN
                wire.sendall(b"".join(deletes) + (b"reserve-with-timeout %d\r\n" % waiting) * asked)
                jobs = replies.take(len(deletes) + asked)
                waiting = len(jobs) < asked
                yield [body for _, body in jobs]
                deletes = [b"delete %b\r\n" % job for job, _ in jobs]


def put(one: Item, now_s: float) -> bytes:
    """Encode a put request.

    The priority is the due time, because beanstalkd serves ready jobs by priority.
    """
    delay_s = max(0, ceil(one.due_ms / 1000 - now_s)) if one.due_ms else 0
    head = (one.due_ms // 1000, delay_s, LEASE_S, len(one.payload))
    return b"put %d %d %d %d\r\n%b\r\n" % (*head, one.payload)


def _put_now(one: Item) -> bytes:
    return put(one, time.time())


class Replies:
    """A parser of beanstalkd responses."""

    def __init__(self, wire: socket.socket) -> None:
        self._wire = wire
        self._data = b""

    def take(self, count: int) -> list[tuple[bytes, bytes]]:
        """Read `count` responses and return the (id, body) of each reserved job.

        Raises:
            BenchError: a response is an error.
        """
        jobs: list[tuple[bytes, bytes]] = []
        at = 0
        for _ in range(count):
            at, (word, *rest) = self._line(at)
            if word == b"RESERVED":
                at, body = self._body(at, int(rest[1]))
                jobs.append((rest[0], body))
            elif word not in {b"DELETED", b"TIMED_OUT"}:
                raise BenchError(f"beanstalkd error: {word.decode(errors='replace')}")
        self._data = self._data[at:]
        return jobs

    def _line(self, at: int) -> tuple[int, list[bytes]]:
        """Return the next line's offset and the words of the line starting at `at`."""
        while (end := self._data.find(b"\r\n", at)) < 0:
            self._data += receive(self._wire)
        return end + 2, self._data[at:end].split()

    def _body(self, at: int, size: int) -> tuple[int, bytes]:
        while len(self._data) < at + size + 2:
            self._data += receive(self._wire)
        return at + size + 2, self._data[at : at + size]
