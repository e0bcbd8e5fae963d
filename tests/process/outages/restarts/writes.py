"""The native publisher. It goes round all partitions, and so measures how long each one pauses."""

import random
from itertools import count, cycle, product

import trio

from chronosdb.client import ChronosError, Client
from chronosdb.wire.routing import partition_for
from tests.process.harness import now_ms
from tests.process.outages.records import Job, Request
from tests.process.outages.restarts.cells import Cell


class Writes:
    """Publishes at a fixed rate, whether or not earlier publishes have returned."""

    def __init__(self, db: Client, cell: Cell) -> None:
        self.requests: list[Request] = []
        #: For each partition of the Python worker, the publish that took longest.
        self.slowest: dict[str, Request] = {}
        self._db = db
        self._cell = cell
        self._keys = _key_of_each(cell.partitions_per_topic)
        self._is_stopping = False

    def stop(self) -> None:
        """Make `run` return once its publishes have."""
        self._is_stopping = True

    async def run(self) -> None:
        places = list(product(self._cell.python_topics, self._keys))
        random.Random(0).shuffle(places)
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number, (topic, partition) in enumerate(cycle(places)):
                await trio.sleep_until(began_s + number / self._cell.rate)
                if self._is_stopping:
                    return
                nursery.start_soon(self._probe, topic, partition, number)
                if number % max(1, self._cell.rate // 5) == 0:
                    job = {"id": f"webhook.{number}", "gate": None, "seconds": 0.3}
                    nursery.start_soon(self.publish, "webhook", job)

    async def publish(self, topic: str, job: Job, key: bytes | None = None) -> Request:
        began_ms = now_ms()
        error = ""
        try:
            await self._db.publish(topic, json=job, key=key, message_id=job["id"])
        except ChronosError as failure:
            error = repr(failure)
        self.requests.append(Request("native", job["id"], began_ms, now_ms(), error))
        return self.requests[-1]

    async def _probe(self, topic: str, partition: int, number: int) -> None:
        job = {"id": f"python.{number}", "gate": None}
        request = await self.publish(topic, job, self._keys[partition])
        name = f"{topic}/{partition}"
        both = request, self.slowest.get(name, request)
        self.slowest[name] = max(both, key=lambda one: one.took_ms)


def _key_of_each(partitions: int) -> dict[int, bytes]:
    keys: dict[int, bytes] = {}
    numbers = count()
    while len(keys) < partitions:
        key = b"%d" % next(numbers)
        keys.setdefault(partition_for(key, b"", partitions), key)
    return keys
