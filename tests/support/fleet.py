"""Real workers in virtual time, which log when their jobs start."""

from contextlib import AsyncExitStack, asynccontextmanager

import trio

from chronosdb.client import Event, Worker

LONG_S = 200


class Fleet:
    """Workers whose jobs sleep for as many seconds as their payload says."""

    def __init__(self, machine, stack):
        self._machine = machine
        self._stack = stack
        #: When each job started, by its id.
        self.starts = {}

    async def handle(self, event):
        assert event.attempt == 1 or event.message_id.startswith("killed")
        assert event.message_id not in self.starts
        self.starts[event.message_id] = trio.current_time()
        await trio.sleep(float(event.payload))

    async def add(self, *topics, step=1, **options):
        """Start a worker with one slot. Its first topic is the most urgent, unless `step` is 0."""
        worker = Worker(concurrency=1 if len(topics) > 1 else None, grace=0)
        for place, topic in enumerate(topics or ["t"]):
            worker.handler(topic, group="g", priority=-place * step, **options)(self.handle)
        db = await self._stack.enter_async_context(self._machine.library())
        await self._stack.enter_async_context(worker.running(db))

    def longest_overtaken_s(self, count):
        """Return the longest time from the start of a later job to that of an earlier one."""
        times = [self.starts[str(n)] for n in range(count)]
        return max(time_s - min(times[n:]) for n, time_s in enumerate(times))


@asynccontextmanager
async def fleet_of(machine):
    async with AsyncExitStack() as stack:
        yield Fleet(machine, stack)


def jobs(seconds, prefix="", **fields):
    return [
        Event(payload=str(one).encode(), message_id=f"{prefix}{n}", **fields)
        for n, one in enumerate(seconds)
    ]
