"""A standalone node with running jobs, whose consumers can lose their connections."""

from contextlib import asynccontextmanager

import trio

from chronosdb.client import connect
from chronosdb.testing.network import Pipe
from tests.support.in_process import broker

GRACE_S = 5
#: The default `reconnect_grace`.
RECONNECT_S = 10


class Line:
    """A client's way to a standalone node, which can be reset and blocked like a proxy."""

    def __init__(self, node):
        self._node = node
        self._streams = []
        self._open = trio.Event()
        self._open.set()

    async def _dial(self, host, port):
        await self._open.wait()
        self._streams.append(await self._node.network.dial(host, port))
        return self._streams[-1]

    @asynccontextmanager
    async def consume(self, mode="shared", topic="t", **options):
        async with (
            connect("127.0.0.1:9000", stream_factory=self._dial) as db,
            db.consume(topic, group="g", mode=mode, **options) as events,
        ):
            yield events

    async def reset(self):
        await self._streams.pop().aclose()

    def hold_back(self):
        """From now on, the node reads nothing that the client sends, not even the end."""
        self._streams[-1]._stream._outgoing = Pipe()

    def block(self):
        self._open = trio.Event()

    def unblock(self):
        self._open.set()


@asynccontextmanager
async def standalone(clock, *names, **settings):
    """Yield a node and a client. Topic "t" has the named events, whose keys are their initials."""
    async with broker(clock, **settings) as node, node.library() as db:
        await db.create_topic("t")
        await publish(db, *names)
        yield node, db


async def crash(node):
    await node.crash()
    await node.start()


async def publish(db, *names):
    for name in names:
        await db.publish("t", b"", message_id=name, key=name[0])


async def start(events):
    job = await events.receive(1)
    job.keep_alive()
    return job


async def received(events, within_s):
    names = []
    with trio.move_on_after(within_s):
        async for event in events:
            names.append(event.message_id)
            event.ack_nowait()
    return names


def join(db, mode="shared", **options):
    return db.consume("t", group="g", mode=mode, **options)
