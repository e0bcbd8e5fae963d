"""Against an endpoint that misbehaves at random, an event is acked only after a 2xx to its own request."""

from contextlib import suppress
from random import Random

import pytest
import trio

from chronosdb.client import Event
from tests.support.soak import soak_after
from tests.support.webhooks import ADDRESS, URL, hooked, read_request

OK = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"
ERROR = b"HTTP/1.1 500 No\r\ncontent-length: 0\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
#: Whether each way accepts the event, and its writes. None closes the connection.
WAYS = [
    *[(True, [OK]), (False, [ERROR])] * 6,
    (True, [OK[:9], OK[9:]]),
    (True, [b"HTTP/1.1 100 Continue\r\n\r\n", OK]),
    (True, [CHUNKED, b"1\r\n.\r\n", b"0\r\n\r\n"]),
    (True, [b"HTTP/1.0 200 OK\r\n\r\n", b"text", None]),
    (True, [OK, None]),
    (False, [ERROR, b"HTTP/1.1 408 Timeout\r\nconnection: close\r\n\r\n", None]),
    (False, [b"HTTP/1.1 503 No\r\ncontent-length: %d\r\n\r\n" % len(OK), OK]),
    (False, [b"HTTP/1.1 20", None]),
    (False, [None]),
    (False, []),
]
#: After one of these, the node no longer reuses connections. So each run has only one, repeated.
SURPLUS = [
    (True, [OK + OK]),
    (False, [ERROR, OK]),
    (True, [b"HTTP/1.1 204 No Content\r\ncontent-length: %d\r\n\r\n" % len(OK), OK]),
    (False, [ERROR + OK]),
    (True, [OK + OK[:20]]),
]


@pytest.mark.long
@pytest.mark.usefixtures("steady")
@pytest.mark.parametrize("seed", soak_after(5, range(30)))
async def test_no_event_is_acked_without_a_2xx_to_its_own_request(clock, seed):
    rng = Random(seed)
    accepted = set()
    ways = WAYS + [SURPLUS[seed % len(SURPLUS)]] * 3

    async def serve(stream):
        async with stream:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                while (request := await read_request(stream)) is not None:
                    accepts, writes = rng.choice(ways)
                    if accepts and request[0].method == b"POST":
                        accepted.add(dict(request[0].headers)[b"chronos-message-id"].decode())
                    for data in writes:
                        if data is None:
                            return
                        await stream.send_all(data)
                        await trio.sleep(0.001)

    async with hooked(clock) as (node, db, net):
        net.servers[ADDRESS] = serve
        # The events are apart in time: a stray response that crosses a request cannot be recognized.
        options = {"timeout": 1, "backoff": 1, "backoff_max": 1, "max_attempts": 1000}
        await db.webhooks.create("t", "g", URL, **options)
        events = [
            Event(payload=b"", message_id=str(n), schedule_ts=node.now_ms + 2000 * n)
            for n in range(25)
        ]
        await db.publish_many("t", events)
        with trio.fail_after(600):
            await trio.sleep(50)
            while (await db.group("t", "g")).lag:  # noqa: ASYNC110 - virtual time
                await trio.sleep(5)
        assert accepted == {event.message_id for event in events}
        assert (await db.webhooks.get("t", "g")).status.delivered == len(events)


#: Ends exactly where the node divides a large read.
FULL_READ = b"HTTP/1.1 200 OK\r\ncontent-length: 65494\r\n\r\n".ljust(64 * 1024)


@pytest.mark.parametrize("response", [OK, FULL_READ], ids=["short", "full read"])
@pytest.mark.parametrize(("surplus", "connections"), [(b"", 1), (b"\r\n", 2), (OK, 2)])
async def test_bytes_after_a_response_end_its_connection(clock, response, surplus, connections):
    async with hooked(clock) as (_, db, net):
        net.receiver.respond = lambda _call: response + surplus
        await db.webhooks.create("t", "g", URL)
        for _ in range(2):
            await db.publish("t", b"")
            await trio.sleep(1)
        assert len(net.receiver.calls) == 2
        assert net.receiver.connections == connections
