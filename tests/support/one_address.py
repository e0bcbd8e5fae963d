"""Clients that reach an in-process cluster at only one address."""

from contextlib import suppress
from itertools import cycle

import trio

from chronosdb.client.runtime.errors import to_error
from chronosdb.testing.network import AnyioStream
from chronosdb.wire import messages as m
from chronosdb.wire.limits import PROTOCOL_VERSION
from tests.support.machines import connect_library
from tests.support.raw_client import RawClient


def through(nodes, *entries, silent=False, dial_s=0, **options):
    """Connect through a balancer of `entries`. Other names fail, or with `silent` never answer."""
    turns = cycle(entries)

    async def dial(host, port):
        if host != "balancer":
            if silent:
                await trio.sleep_forever()
            raise OSError("unknown name")
        await trio.sleep(dial_s)
        for _ in entries:
            with suppress(OSError):
                return AnyioStream(await nodes.hosts.at("app").open_stream(next(turns), port))
        raise ConnectionRefusedError

    return connect_library(nodes.any, "balancer:9000", dial, **options)


async def visit_node(entry, wanted, token=None):
    """Return a raw client that has asked `entry` for the node `wanted`, or raise the refusal."""
    client = RawClient(entry.dial, lambda: entry.now_ms)
    await client.dial()
    await client.post(m.Hello(PROTOCOL_VERSION, "test", token, wanted))
    while (answer := client.session.next_message()) is None:
        data = await client.stream.receive_some()
        assert data, "the connection was closed without a reason"
        client.session.receive_data(data)
    if isinstance(answer, m.Failed):
        raise to_error(answer)
    client.greeting = answer
    return client
