"""The consumers of a program. Each takes one event at a time, and holds it until told otherwise."""

from typing import NamedTuple

import trio

from tests.spec.entrances import Http
from tests.spec.world import TOPIC


class Received(NamedTuple):
    partition: int
    offset: int
    attempt: int
    message_id: str
    payload: bytes
    #: What its consumer needs to settle it.
    handle: object


class Subscriber:
    """A native member of a group, whose buffer takes all that the node sends."""

    def __init__(self, world, nursery, group):
        self._world = world
        self._nursery = nursery
        self._group = group
        self._events = None

    @property
    def is_open(self):
        return self._events is not None

    async def _subscribe(self, task_status):
        group = self._group
        # The group exists, so `None` stands for its mode.
        async with self._world.db.consume(TOPIC, group=group.name, mode=None) as events:
            self._leave = trio.Event()
            self._left = trio.Event()
            task_status.started(events)
            await self._leave.wait()
        self._left.set()

    async def receive(self, wait_s):
        self._events = self._events or await self._nursery.start(self._subscribe)
        if (one := await self._events.receive(wait_s)) is None:
            return None
        return Received(one.partition, one.offset, one.attempt, one.message_id, one.payload, one)

    async def ack(self, held):
        await held.handle.ack()

    async def report(self, held, ended_as, reason):
        if ended_as == "succeeded":
            held.handle.report(ended_as, result=reason)
        elif ended_as == "ignored":
            held.handle.report(ended_as)
        else:
            held.handle.report(ended_as, reason, error=LookupError(reason))
        await trio.sleep(1)

    async def extend(self, held):
        await held.handle.extend(1)

    async def is_told(self, held, wait_s):
        return await held.handle.wait_for_stop(wait_s)

    async def nack(self, held, reason, delay_s, counts, final):
        error = LookupError(reason)
        if final:
            await held.handle.dead_letter(reason, error=error)
        else:
            await held.handle.nack(delay_s, reason, counts=counts, error=error)

    async def release(self, held, _started):
        """Return whether the event counts as started, as all do that the application has seen."""
        held.handle.release()
        return True

    async def close(self):
        if self.is_open:
            self._events = None
            self._leave.set()
            await self._left.wait()


class Puller:
    """A consumer that pulls over HTTP, and so has no buffer."""

    is_open = False

    def __init__(self, world, _nursery, group):
        self._http = Http(world)
        self._group = group

    async def _post(self, action, body):
        return (await self._http.send("POST", f"/groups/{self._group.name}/{action}", body=body))[1]

    async def receive(self, wait_s):
        for one in (await self._post("pull", {"wait": wait_s, "mode": self._group.mode}))["events"]:
            place = one["partition"], one["offset"], one["attempt"]
            return Received(*place, one["message_id"], one["payload"].encode(), one["receipt"])
        return None

    async def ack(self, held):
        await self._post("ack", {"receipts": [held.handle]})

    async def try_ack(self, held):
        """Return whether the node accepts a receipt."""
        path = f"/groups/{self._group.name}/ack"
        status, _ = await self._http.send(
            "POST", path, body={"receipts": [held.handle]}, may_fail={409}
        )
        return status != 409

    async def extend(self, held, lease_s=1):
        await self._post("extend", {"receipts": [held.handle], "lease": lease_s})

    async def is_told(self, held, _wait_s):
        answer = await self._post("extend", {"receipts": [held.handle], "lease": 1, "wait": 3})
        return answer == {"stop": [held.handle]}

    async def nack(self, held, reason, delay_s, counts, final):
        how = {"dead_letter": True} if final else {"delay": delay_s, "counts": counts}
        await self._post(
            "nack", {"receipts": [held.handle], "reason": reason, "traceback": reason} | how
        )

    async def release(self, held, started):
        await self._post("release", {"receipts": [held.handle], "started": started})
        return started

    async def close(self):
        pass


CONSUMERS = {"native": Subscriber, "http": Puller}
