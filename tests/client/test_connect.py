import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest
import trio
from anyio.abc import ByteStream

from chronosdb.client import (
    AuthError,
    Client,
    ConnectionLost,
    InvalidArgument,
    ProtocolError,
    Timeout,
)
from chronosdb.client import connect as connect_function
from chronosdb.client.network.dialer import DIAL_S
from chronosdb.client.runtime.background import background_tasks
from chronosdb.wire import messages as m
from chronosdb.wire.limits import PROTOCOL_VERSION
from tests.client.fake_node import (
    Script,
    client_of,
    fails_with,
    running_node,
    stays_silent,
    welcome,
)
from tests.client.virtual_time import both_backends


def welcomes(**changed: Any) -> Script:
    """Return a script that sends a Welcome with some fields overridden."""
    return lambda peer, _: peer.send(welcome(**changed))


@both_backends
async def test_hello_carries_the_client_name_and_token() -> None:
    async with running_node() as node:
        async with connect_function(
            "node:1", token="secret", client_name="billing", stream_factory=node.dial
        ):
            assert node.got(m.Hello) == [m.Hello(PROTOCOL_VERSION, "billing", "secret")]
        assert node.dialled == [("node", 1)]


def test_another_asyncio_task_may_close_the_client() -> None:
    """pytest-asyncio fixtures and web framework hooks open and close in different tasks."""

    async def main() -> None:
        async with running_node() as node:
            block = client_of(node)
            db = await asyncio.create_task(block.__aenter__())
            await db.ping()
            await asyncio.create_task(block.__aexit__(None, None, None))
            with pytest.raises(ConnectionLost, match="closed"):
                await db.ping()

    asyncio.run(main())


def test_on_asyncio_a_background_task_that_fails_ends_the_block() -> None:

    async def fail() -> None:
        raise ZeroDivisionError

    async def wait() -> None:
        async with background_tasks() as tasks:
            tasks.start_soon(fail)
            await anyio.sleep_forever()

    async def main() -> int:
        with pytest.raises(ExceptionGroup) as caught:
            await wait()
        assert caught.group_contains(ZeroDivisionError)
        task = asyncio.current_task()
        assert task is not None
        return task.cancelling()

    assert asyncio.run(main()) == 0


def test_trio_may_run_inside_a_task_of_asyncio() -> None:

    async def ping() -> None:
        async with running_node() as node, client_of(node) as db:
            await db.ping()

    async def main() -> None:
        trio.run(ping)

    asyncio.run(main())


@both_backends
async def test_the_first_address_that_answers_is_used() -> None:
    async with running_node() as node:

        async def dial(host: str, port: int) -> ByteStream:
            node.down = host != "n3"
            return await node.dial(host, port)

        async with connect_function("n1,n2,n3,n4", stream_factory=dial) as db:
            await db.ping()
        assert [host for host, _ in node.dialled] == ["n1", "n2", "n3"]


@both_backends
async def test_a_first_connection_that_fails_raises_at_once() -> None:
    async with running_node() as node:
        node.down = True
        started_s = anyio.current_time()
        message = "^the connection failed while connecting to node:9000: connection refused"
        with pytest.raises(ConnectionLost, match=f"{message}.*; start a node with chronos-node"):
            async with client_of(node):
                raise AssertionError("not reached")
        assert anyio.current_time() == started_s


@both_backends
async def test_unresponsive_address_is_skipped() -> None:
    async with running_node() as node:

        async def dial(host: str, port: int) -> ByteStream:
            if host == "hole":
                await anyio.sleep_forever()
            return await node.dial(host, port)

        started_s = anyio.current_time()
        async with connect_function("hole,node", stream_factory=dial):
            assert anyio.current_time() - started_s == pytest.approx(DIAL_S)


@both_backends
async def test_one_responsive_address_is_enough() -> None:
    async with running_node() as node:

        async def dial(host: str, port: int) -> ByteStream:
            if host.startswith("hole"):
                await anyio.sleep_forever()
            return await node.dial(host, port)

        started_s = anyio.current_time()
        async with connect_function("hole1,hole2,node,n4,n5", stream_factory=dial, timeout=10):
            assert anyio.current_time() - started_s == pytest.approx(4)
        async with connect_function("hole1,hole2,hole3,node", stream_factory=dial, timeout=2) as db:
            await db.ping()


@both_backends
async def test_the_deadline_bounds_connecting_too() -> None:
    async def dial(_host: str, _port: int) -> ByteStream:
        await anyio.sleep_forever()
        raise AssertionError("not reached")

    with pytest.raises(Timeout, match="no connection within 2 s"):
        async with connect_function("hole", timeout=2, stream_factory=dial):
            raise AssertionError("not reached")


@both_backends
async def test_handshake_times_out() -> None:
    async with running_node() as node:
        node.script(m.Hello, *[stays_silent] * 8)
        with pytest.raises(ConnectionLost, match="did not answer within 5 s"):
            async with client_of(node):
                raise AssertionError("not reached")
        await anyio.wait_all_tasks_blocked()
        assert not node.peers, "the stream is closed"


@pytest.mark.parametrize(
    ("greeting", "error", "text"),
    [
        (fails_with(AuthError("wrong token")), AuthError, "wrong token"),
        (welcomes(version=99), ProtocolError, "speaks protocol 99, but this client"),
        (welcomes(max_frame_bytes=4096), ProtocolError, "frames to 4096 bytes"),
        (lambda peer, _: peer.send(m.Closing("full")), ConnectionLost, "full"),
        (lambda peer, _: peer.cut(), ConnectionLost, "closed the connection"),
        (lambda peer, _: peer.send_bytes(b"HTTP/1.1 400 Bad\r\n"), ProtocolError, "an HTTP port"),
        (lambda peer, _: peer.send_bytes(b"SSH-2.0-OpenSSH\r\n"), ProtocolError, "frame"),
        (lambda peer, _: peer.send_bytes(b"\0\0\0\2\x91\x06"), ProtocolError, "not a message"),
    ],
)
@both_backends
async def test_failed_handshake_raises_a_clear_error(
    greeting: Script, error: type[Exception], text: str
) -> None:
    async with running_node() as node:
        node.script(m.Hello, *[greeting] * (8 if error is ConnectionLost else 1))
        with pytest.raises(error, match=text):
            async with client_of(node):
                raise AssertionError("not reached")
        await anyio.wait_all_tasks_blocked()
        assert not node.peers, "the stream is closed"


@both_backends
async def test_retryable_connect_error_takes_precedence() -> None:
    async with running_node() as node:

        async def dial(host: str, port: int) -> ByteStream:
            node.down = host == "n2"
            node.script(m.Hello, fails_with(AuthError("wrong token")))
            return await node.dial(host, port)

        with pytest.raises(ConnectionLost):
            async with connect_function("n1,n2", stream_factory=dial):
                raise AssertionError("not reached")


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"addresses": "a b"}, InvalidArgument),
        ({"timeout": 0}, InvalidArgument),
        ({"client_name": "x" * 129}, InvalidArgument),
        ({"token": "x" * 1025}, InvalidArgument),
        ({"token": b"x"}, InvalidArgument),
    ],
)
@both_backends
async def test_bad_arguments_are_refused_before_dialling(
    arguments: dict[str, Any], error: type[Exception]
) -> None:
    async with running_node() as node:
        with pytest.raises(error):
            async with connect_function(
                **{"addresses": "node", "stream_factory": node.dial, **arguments}
            ):
                raise AssertionError("not reached")
        assert not node.dialled


@both_backends
async def test_exit_sends_closing_and_closes_the_stream() -> None:
    async with running_node() as node:
        async with client_of(node):
            pass
        await anyio.wait_all_tasks_blocked()
        assert isinstance(node.received[-1], m.Closing)
        assert not node.peers


@both_backends
async def test_block_exception_propagates_unwrapped() -> None:
    async with running_node() as node:
        cause = KeyError("why")
        with pytest.raises(ValueError, match="mine") as caught:
            async with client_of(node), client_of(node):
                raise ValueError("mine") from cause
        assert caught.value.__cause__ is cause


@pytest.mark.parametrize(
    "use",
    [
        lambda db: db.ping(),
        lambda db: db.publish("orders", b""),
        lambda db: db.consume("orders", group="g").__aenter__(),
    ],
)
@both_backends
async def test_closed_client_raises_connection_lost(
    use: Callable[[Client], Awaitable[object]],
) -> None:
    async with running_node() as node:
        async with client_of(node) as db:
            await db.create_topic("orders")
        with pytest.raises(ConnectionLost, match="the client is closed"):
            await use(db)


@both_backends
async def test_closing_fails_requests_of_other_tasks() -> None:
    async with running_node() as node:
        node.script(m.Ping, stays_silent)
        outcomes: list[BaseException] = []

        async def wait(node_client: Any) -> None:
            try:
                await node_client.ping()
            except ConnectionLost as error:
                outcomes.append(error)

        async with anyio.create_task_group() as tasks, client_of(node) as db:
            tasks.start_soon(wait, db)
            await anyio.wait_all_tasks_blocked()
        assert [str(error)[:20] for error in outcomes] == ["the client is closed"]


@both_backends
async def test_a_balancer_is_dialled_again_if_its_node_hangs_or_is_gone() -> None:
    async with running_node() as node:
        node.script(m.Hello, stays_silent, lambda peer, _: peer.cut())
        with anyio.fail_after(1):
            async with client_of(node):
                assert len(node.dialled) == 3


@both_backends
async def test_a_wrong_token_does_not_wait_for_a_node_that_hangs() -> None:
    async with running_node() as node:
        node.script(m.Hello, stays_silent, fails_with(AuthError("wrong token")))
        with anyio.fail_after(1), pytest.raises(AuthError):
            async with client_of(node):
                raise AssertionError("not reached")


@both_backends
async def test_a_refused_port_is_dialled_once() -> None:
    async with running_node() as node:
        node.down = True
        with pytest.raises(ConnectionLost):
            async with client_of(node):
                raise AssertionError("not reached")
        assert len(node.dialled) == 1
