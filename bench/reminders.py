"""The usual dataset: pending events in the shape that users' reminders have.

They have keys, lie in 48 partitions, and are due over a year, a quarter of them at full hours. A
tenth is cancelled or moved. They are stored through many checkpoints, so that the views resemble
those that single publishes leave. Everything follows from an event's number.
"""

import os
import shutil
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import anyio
import msgspec
import numpy as np
from numpy.typing import NDArray

from bench.filling import SLICE
from bench.keys import key_of
from bench.lab import Lab
from bench.load import HOUR_MS, message_id, now_ms, payload
from bench.memory import Memory, watching_peaks
from bench.node_process import NodeProcess
from bench.prepared import send_requests
from chronosdb.client import Client, Event, connect
from chronosdb.client.network.connection import RequestFactory
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.publisher import publish_request
from chronosdb.wire.batch import encode_columns
from chronosdb.wire.routing import partition_for

TOPIC: Final = "reminders"
PARTITIONS: Final = 48
YEAR_MS: Final = 8760 * HOUR_MS
#: A partition that is being filled writes a checkpoint for every 6,000 events.
FILL_OPTIONS: Final = ("--checkpoint-bytes", "2MiB")
#: Of every `_CYCLE` events, the first `_CANCELLED` are cancelled, and the next is moved.
_CYCLE: Final = 100
_CANCELLED: Final = 9
_KEYS: Final = 1_000_003
#: The events that are published together, in one request for each partition.
_ROUND: Final = 25_000

Int64s = NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class Reminders:
    """The events with numbers below `count`. Higher numbers are free for further publishes."""

    count: int
    #: The full hour at which the year begins.
    first_ms: int

    @classmethod
    def leaving(cls, pending: int) -> Reminders:
        """Return reminders from tomorrow on, of which at least `pending` are not cancelled."""
        cycles = -(-pending // (_CYCLE - _CANCELLED))
        return cls(cycles * _CYCLE, (now_ms() // HOUR_MS + 24) * HOUR_MS)

    @property
    def pending(self) -> int:
        """The number of events that are not cancelled."""
        return self.count // _CYCLE * (_CYCLE - _CANCELLED)

    def is_cancelled(self, numbers: Int64s) -> NDArray[np.bool_]:
        """Tell for each event whether `fill` cancels it."""
        return (numbers < self.count) & (numbers % _CYCLE < _CANCELLED)

    def published_ms(self, numbers: Int64s) -> Int64s:
        """Return the due times with which events are published."""
        bits = numbers * 0x2545_F491_4F6C_DD1D
        wait_ms = (bits ^ bits >> 29) * 0x5851_F42D_4C95_7F2D % YEAR_MS
        return self.first_ms + np.where(numbers % 4, wait_ms, wait_ms - wait_ms % HOUR_MS)

    def due_ms(self, numbers: Int64s) -> Int64s:
        """Return the due times that events have in the end."""
        is_moved = (numbers < self.count) & (numbers % _CYCLE == _CANCELLED)
        return self.published_ms(np.where(is_moved, ~numbers, numbers))

    def event(self, number: int) -> Event:
        """Return one event as it is published."""
        return Event(
            payload=_payload(number),
            schedule_ts=self.published_ms(np.array([number])).item(),
            message_id=message_id(number),
            key=_key(number),
        )


def number_of(event_payload: bytes) -> int:
    """Return the number of the event that has this payload."""
    return int.from_bytes(event_payload[:8])


def fill(lab: Lab, address: str, reminders: Reminders) -> None:
    """Create the topic, and publish, cancel and move its events."""
    for start in range(0, reminders.count, SLICE):
        lab.run(_store, address, reminders, range(start, min(start + SLICE, reminders.count)))


@dataclass(frozen=True, slots=True)
class Stored:
    """A filled data directory of one node."""

    reminders: Reminders
    #: The peaks of the node that stored the events.
    fill_memory: Memory


@contextmanager
def filled_home(lab: Lab, pending: int) -> Iterator[tuple[Path, Stored]]:
    """Yield a node's directory with this many pending events. It is a copy of one that is kept."""
    original = lab.datasets / f"{pending}-reminders"
    path = original / "manifest.json"
    stored = msgspec.json.decode(path.read_bytes(), type=Stored) if path.exists() else None
    if stored is None or stored.reminders.first_ms < now_ms() + 2 * HOUR_MS:
        shutil.rmtree(original, ignore_errors=True)
        original.mkdir(parents=True)
        with NodeProcess(original, FILL_OPTIONS) as node:
            with watching_peaks(node.pid) as peaks:
                stored = Stored(Reminders.leaving(pending), peaks)
                fill(lab, node.address, stored.reminders)
                node.wait_until_idle(timeout_s=600)
            node.stop()
        path.write_bytes(msgspec.json.encode(stored))
    with lab.home() as home:
        shutil.copytree(original / "data", home / "data", copy_function=_copy)
        yield home, stored


def _copy(source: str, target: str) -> None:
    """Copy a file and sync it, so that the node's first fsyncs do not have to."""
    with Path(shutil.copy(source, target)).open("rb") as file:
        os.fsync(file.fileno())


def restart_s(lab: Lab, node: NodeProcess) -> float:
    """Kill a node, and return the seconds from its start until every partition takes writes."""
    node.kill()
    began_s = time.monotonic()
    node.start()
    lab.run_here(_reach_all_partitions, node.address)
    return time.monotonic() - began_s


async def _reach_all_partitions(address: str) -> None:
    """Return once every partition has acknowledged a write. It leaves no event pending."""
    events = [Event(payload=b"", key=key_of(n, PARTITIONS)) for n in range(PARTITIONS)]
    async with connect(address, timeout=120) as db:
        await db.publish_many(TOPIC, events)


async def _store(address: str, reminders: Reminders, numbers: range) -> None:
    async with connect(address, timeout=120) as db:
        await db.create_topic(TOPIC, PARTITIONS)
        await db.count_pending(TOPIC)  # Fills the client's leader cache.
        for at in range(0, len(numbers), 2 * _ROUND):
            some = numbers[at : at + 2 * _ROUND]
            await send_requests(db, _requests(reminders, some), PARTITIONS)
            names = [(message_id(n), _key(n)) for n in some if n % _CYCLE < _CANCELLED]
            await db.cancel_many(TOPIC, names)
            moved = some[_CANCELLED::_CYCLE]
            moves = zip(moved, reminders.due_ms(np.array(moved)).tolist(), strict=True)
            async with anyio.create_task_group() as callers:
                for _ in range(4 * PARTITIONS):
                    callers.start_soon(_move, db, moves)


def _requests(reminders: Reminders, numbers: range) -> Iterator[tuple[Partition, RequestFactory]]:
    for at in range(0, len(numbers), _ROUND):
        shares = defaultdict[int, list[int]](list)
        for number in numbers[at : at + _ROUND]:
            shares[partition_for(_key(number), b"", PARTITIONS)].append(number)
        for index, share in shares.items():
            batch = encode_columns(
                ids=[message_id(number).encode() for number in share],
                dues=reminders.published_ms(np.array(share)).tolist(),
                payloads=list(map(_payload, share)),
                keys=list(map(_key, share)),
                metas=(),
                flags=(),
            )
            partition = Partition(TOPIC, index)
            yield partition, publish_request(partition, PARTITIONS, memoryview(batch))


async def _move(db: Client, moves: Iterator[tuple[int, int]]) -> None:
    for number, due_ms in moves:
        await db.reschedule(TOPIC, message_id(number), at=due_ms, key=_key(number))


def _payload(number: int) -> bytes:
    return number.to_bytes(8) + payload(number)[8:]


def _key(number: int) -> bytes:
    return b"user-%d" % (number % _KEYS)
