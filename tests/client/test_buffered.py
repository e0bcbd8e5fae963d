"""Batching, backpressure and per-event results of the buffered publisher."""

import math
from collections.abc import Sequence
from typing import Any

import anyio
import pytest

from chronosdb.client.publishing.buffered import BufferedPublisher, check_linger
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire import Event, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict, ConnectionLost, InvalidArgument, Overloaded, Timeout
from tests.client.fake_node import Peer, client_of, fails_with, node_and_client, on_fake_node
from tests.client.virtual_time import both_backends


class Broker:
    """A fake that stores a batch in 10 ms, or rejects it if an id starts with "bad"."""

    def __init__(self) -> None:
        self.batches: list[list[str]] = []
        self.stored: list[str] = []
        self.down = False

    async def publish(self, events: Sequence[Event]) -> list[PublishResult]:
        ids = [event.message_id or "" for event in events]
        self.batches.append(ids)
        await anyio.sleep(0.01)
        if self.down:
            raise Timeout("no answer")
        if any(i.startswith("bad") for i in ids):
            raise Conflict("taken")
        self.stored += ids
        return [PublishResult(i, 0, n, duplicate=False) for n, i in enumerate(ids)]


def publisher(
    broker: Broker, tasks: anyio.abc.TaskGroup, *, max_batch: int = 100, max_buffered: int = 1000
) -> BufferedPublisher:
    return BufferedPublisher(
        broker.publish,
        lambda _: 0,
        tasks,
        Seams(),
        linger=0.005,
        max_batch=max_batch,
        max_buffered=max_buffered,
    )


@both_backends
async def test_events_within_the_linger_time_share_a_batch() -> None:
    broker = Broker()
    async with anyio.create_task_group() as tasks:
        buffered = publisher(broker, tasks)
        handles = [await buffered.send(b"", message_id=f"e{n}") for n in range(30)]
        results = [await handle for handle in handles]
    assert broker.batches == [[f"e{n}" for n in range(30)]]
    assert [r.message_id for r in results] == broker.stored


@both_backends
async def test_a_full_batch_does_not_linger() -> None:
    broker = Broker()
    async with anyio.create_task_group() as tasks:
        buffered = publisher(broker, tasks, max_batch=10)
        started_s = anyio.current_time()
        for n in range(25):
            await buffered.send(b"", message_id=f"e{n}")
        await buffered.flush()
        assert anyio.current_time() - started_s < 0.06
    assert max(map(len, broker.batches)) <= 10
    assert sorted(broker.stored) == sorted(f"e{n}" for n in range(25))


@both_backends
async def test_rejected_event_does_not_fail_the_others() -> None:
    broker = Broker()
    async with anyio.create_task_group() as tasks:
        buffered = publisher(broker, tasks)
        names = ["a", "bad1", "b", "c", "bad2", "d"]
        handles = {n: await buffered.send(b"", message_id=n) for n in names}
        unnamed = await buffered.send(b"")
        with pytest.raises(Conflict, match="2 of the buffered events, including 'bad1'"):
            await buffered.flush()
        for name in ("bad1", "bad2"):
            with pytest.raises(Conflict):
                await handles[name]
        assert (await unnamed).message_id in broker.stored
    assert sorted(broker.stored)[1:] == ["a", "b", "c", "d"]


@both_backends
async def test_send_waits_while_the_buffer_is_full() -> None:
    broker = Broker()
    async with anyio.create_task_group() as tasks:
        buffered = publisher(broker, tasks, max_buffered=5)
        handles = [await buffered.send(b"") for _ in range(5)]
        with anyio.move_on_after(0.001) as scope:
            await buffered.send(b"")
        assert scope.cancelled_caught
        assert not any(handle.done for handle in handles)
        await buffered.send(b"")
        assert all(handle.done for handle in handles)
        await buffered.flush()


@both_backends
async def test_outage_fails_every_event_in_the_batch() -> None:
    """The publisher does not retry, because the underlying client already has."""
    broker = Broker()
    broker.down = True
    async with anyio.create_task_group() as tasks:
        buffered = publisher(broker, tasks)
        handles = [await buffered.send(b"") for _ in range(3)]
        with pytest.raises(Timeout):
            await buffered.flush()
        for handle in handles:
            with pytest.raises(Timeout):
                await handle
    assert len(broker.batches) == 1


@both_backends
async def test_invalid_argument_fails_only_its_own_call() -> None:
    broker = Broker()
    async with anyio.create_task_group() as tasks:
        buffered = publisher(broker, tasks, max_buffered=1)
        with pytest.raises(InvalidArgument):
            await buffered.send(b"", key=b"")
        with pytest.raises(TypeError):
            await buffered.send(b"", at=1, after=1.0)
        await buffered.send(b"")
        await buffered.flush()
    assert len(broker.stored) == 1
    wrong: Any
    for wrong in (None, b"5ms", -1, math.nan):
        with pytest.raises(InvalidArgument, match="linger must be 0 or more seconds"):
            check_linger(wrong)


@both_backends
async def test_flush_does_not_wait_for_later_events() -> None:
    broker = Broker()
    async with anyio.create_task_group() as tasks:
        buffered = publisher(broker, tasks)

        async def send_for_ever() -> None:
            while True:
                await buffered.send(b"")
                await anyio.sleep(0.001)

        tasks.start_soon(send_for_ever)
        await anyio.sleep(0.1)
        with anyio.fail_after(1):
            await buffered.flush()
        tasks.cancel_scope.cancel()


@both_backends
async def test_closing_the_client_fails_handles_and_sends() -> None:
    broker = Broker()
    async with anyio.create_task_group() as tasks:
        buffered = publisher(broker, tasks, max_buffered=2)
        handles = [await buffered.send(b"") for _ in range(2)]
        await anyio.sleep(0.006)
        tasks.cancel_scope.cancel()
    for handle in handles:
        with pytest.raises(ConnectionLost, match="the client is closed"):
            await handle
    with pytest.raises(ConnectionLost, match="the publisher is closed"):
        await buffered.send(b"")


@both_backends
async def test_response_during_shutdown_is_ignored() -> None:

    async def publish(events: Sequence[Event]) -> list[PublishResult]:
        ids = [event.message_id or "" for event in events]
        with anyio.CancelScope(shield=ids == ["late"]):
            await anyio.sleep(0.01)
        return [PublishResult(i, 0, n, duplicate=False) for n, i in enumerate(ids)]

    async with anyio.create_task_group() as tasks:
        buffered = BufferedPublisher(
            publish, lambda _: 0, tasks, Seams(), linger=0, max_batch=1, max_buffered=9
        )
        handle = await buffered.send(b"", message_id="late")
        await anyio.sleep(0.005)
        await buffered.send(b"", message_id="other")
        await anyio.sleep(0.001)
        tasks.cancel_scope.cancel()
    with pytest.raises(ConnectionLost, match="the client is closed"):
        await handle


@both_backends
async def test_send_copies_the_headers() -> None:
    """Callers may reuse one dict, although headers are encoded only when the batch is sent."""
    async with node_and_client() as (_, db):
        headers: dict[str, int] = {}
        async with db.publisher("orders") as buffered:
            for number in range(3):
                headers["number"] = number
                await buffered.send(b"", message_id=f"e{number}", meta=headers)
        stored = [await db.get("orders", f"e{number}") for number in range(3)]
    assert [event and event.meta for event in stored] == [{"number": n} for n in range(3)]


@both_backends
async def test_overloaded_partition_does_not_affect_the_others() -> None:
    async with node_and_client(partitions=2) as (node, db):

        def full(peer: Peer, message: m.Message) -> None:
            assert isinstance(message, m.Publish)
            if message.partition:
                fails_with(Overloaded("too many are pending"))(peer, message)
            else:
                peer.send(m.Published(message.request, 0))
            node.script(m.Publish, full)

        node.script(m.Publish, full)
        async with db.publisher("orders") as buffered:
            sent = [await buffered.send(b"", message_id=f"e{number}") for number in range(8)]
            await anyio.sleep(0.1)
            done = [handle.event.message_id for handle in sent if handle.done]
            with pytest.raises(Overloaded):
                await buffered.flush()
        refused = []
        for handle in sent:
            try:
                await handle
            except Overloaded:
                refused.append(handle.event.message_id)
    assert len(done) == len(refused) == 4
    assert {*done, *refused} == {f"e{number}" for number in range(8)}


@both_backends
async def test_events_of_one_key_stay_in_order() -> None:
    """Covers a backlog of batches on a client that has not cached the topic yet."""
    async with node_and_client(partitions=2) as (node, _), client_of(node) as db:
        key = next(k for k in (b"a", b"b", b"c", b"d") if partition_for(k, b"", 2))
        async with db.publisher("orders", max_batch=1) as buffered:
            sent = [await buffered.send(b"", key=key) for _ in range(50)]
            await sent[0]
            sent += [await buffered.send(b"", key=key) for _ in range(50)]
        offsets = [(await handle).offset for handle in sent]
    assert offsets == sorted(offsets)


@both_backends
async def test_flush_raises_each_unseen_failure_once() -> None:
    async with anyio.create_task_group() as tasks:
        buffered = publisher(Broker(), tasks)
        seen = await buffered.send(b"", message_id="bad1")
        await buffered.send(b"", message_id="bad2")
        for _ in range(2):
            with pytest.raises(Conflict):
                await seen
        with pytest.raises(Conflict) as raised:
            await buffered.flush()
        assert raised.value.details == {"failed": 1, "message_ids": ["bad2"]}
        await buffered.flush()


@both_backends
async def test_flush_leaves_a_failure_to_the_task_that_awaits_it() -> None:
    async def watch(sent) -> None:
        with pytest.raises(Conflict):
            await sent

    async with anyio.create_task_group() as tasks:
        buffered = publisher(Broker(), tasks)
        tasks.start_soon(watch, await buffered.send(b"", message_id="bad"))
        await buffered.flush()


@on_fake_node
async def test_leaving_the_block_raises_unseen_failures(node, db) -> None:
    node.script(m.Publish, fails_with(Conflict("taken")))
    with pytest.raises(Conflict, match="1 of the buffered events"):
        async with db.publisher("orders") as buffered:
            await buffered.send(b"")


@pytest.mark.parametrize("kind", [ValueError, SystemExit, KeyboardInterrupt])
@on_fake_node
async def test_an_exception_in_the_block_does_not_drop_the_buffer(node, db, kind) -> None:
    with pytest.raises(kind):  # noqa: PT012
        async with client_of(node) as own, own.publisher("orders", linger=600) as buffered:
            await buffered.send(b"", message_id="kept")
            raise kind
    assert await db.get("orders", "kept") is not None


@pytest.mark.parametrize(("kind", "raised"), [(ValueError, ValueError), (SystemExit, Conflict)])
@on_fake_node
async def test_an_exception_in_the_block_does_not_hide_failures(node, db, kind, raised) -> None:
    node.script(m.Publish, fails_with(Conflict("taken")))
    with pytest.raises(raised, match="1 of the buffered events"):  # noqa: PT012
        async with db.publisher("orders") as buffered:
            await buffered.send(b"")
            raise kind


@on_fake_node
async def test_handles_that_are_kept_tell_their_errors_after_the_block(node, db) -> None:
    node.script(m.Publish, fails_with(Conflict("taken")))
    async with db.publisher("orders") as buffered:
        sent = await buffered.send(b"")
    with pytest.raises(Conflict, match="taken"):
        await sent


@both_backends
async def test_a_kept_handle_counts_if_another_is_gone() -> None:
    async with anyio.create_task_group() as tasks:
        buffered = publisher(Broker(), tasks)
        handles = [await buffered.send(b"", message_id=name) for name in ("bad1", "bad2")]
        del handles[0]
        with pytest.raises(Conflict, match="2 of the buffered events"):
            await buffered.finish()


@both_backends
async def test_discarding_unread_failures_after_the_block_warns_once(caplog) -> None:
    async with anyio.create_task_group() as tasks:
        buffered = publisher(Broker(), tasks)
        handles = [await buffered.send(b"", message_id=name) for name in ("bad1", "bad2")]
        await buffered.finish()
        buffered.close()
    with pytest.warns(RuntimeWarning, match="2 of the buffered events") as caught:
        handles.clear()
    assert len(caught) == 1
    assert caplog.records[-1].levelname == "ERROR"


@on_fake_node
async def test_a_strict_block_raises_although_the_handles_are_kept(node, db):
    node.script(m.Publish, fails_with(Conflict("taken")))
    handles = []
    with pytest.raises(Conflict, match="1 of the buffered events"):
        async with db.publisher("orders", strict=True) as buffered:
            handles.append(await buffered.send(b""))


@on_fake_node
async def test_closing_the_client_raises_the_failures_that_nobody_read(node):
    node.script(m.Publish, fails_with(Conflict("taken")))
    handles = []
    with pytest.raises(Conflict, match="strict=True"):
        async with client_of(node) as own, own.publisher("orders") as buffered:
            handles.append(await buffered.send(b""))
