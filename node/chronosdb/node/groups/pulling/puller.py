"""Pulls a group's events from all of a topic's leaders, on behalf of a client of this node.

Waiting and leasing are separate requests. A long poll therefore leases nothing that it cannot
return, and can be abandoned at any time. Of a group's waiting clients, only the first watches the
leaders, so their number adds no traffic.

A pull says which partitions it could not ask, and fails if it could ask none (guarantee I31).
"""

import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import trio
from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import PULL
from chronosdb.node.groups.pulling.member import PULL_BYTES
from chronosdb.node.groups.pulling.server import WATCHES_MAX, pull_mode
from chronosdb.node.groups.reports import GroupKey
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.stateless_messages import (
    ExtendLeases,
    Lease,
    LeasesExtended,
    LeasesLost,
    Pull,
    Pulled,
    SettleLeases,
)
from chronosdb.node.runtime.concurrency.locks import KeyedLock
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, NotFound, Overloaded, Timeout

#: A wait is renewed this often, which also notices new leaders.
_WATCH_MS: Final = 1000
#: The interval for a leader that fails or cannot wait. Every pull waits at least this long, because
#: a keyed group has to read its keys first.
_POLL_S: Final = 0.1
#: A numbered pull waits no longer than this for a leader that fails. Its client may know better nodes.
_FAILING_S: Final = 3.0
#: A pull waits this long for one of several leaders, and then goes on to the others.
_PATIENCE_S: Final = 0.5
#: A leader that has answered later than that is slow, not silent, so the group's pulls wait for it.
#: That ends when it fails, or sends events in time after this long.
_SLOW_S: Final = 10.0
_SLOW_MAX: Final = 4096

#: Takes the partitions of a pull that have no leader, or whose leader has not answered.
OnMissed: TypeAlias = Callable[[list[int]], None]
#: The last error of each leader that has not answered one pull since.
_Failures: TypeAlias = dict[str, ChronosError]


class Puller:
    """Runs validated and authorized pulls, acks, nacks and extensions."""

    def __init__(
        self,
        broker: Broker,
        metadata: Metadata,
        fanout: Fanout,
        env: Environment,
        output: Budget,
    ) -> None:
        self._broker = broker
        self._router = broker.router
        self._metadata = metadata
        self._fanout = fanout
        self._random = env.random
        self._life = env.life
        self._output = output
        self._watching = KeyedLock[GroupKey]()
        #: By leader, topic and group: the unfinished requests that their pulls have left behind.
        self._overdue = Counter[tuple[str, str, str]]()
        #: By the same: when a slow leader last answered late, the oldest first.
        self._late_s: dict[tuple[str, str, str], float] = {}

    async def pull(
        self, request: Pull, room: Callable[[], int], on_missed: OnMissed
    ) -> list[m.Deliver]:
        """Lease up to `room()` events as soon as there are any.

        Return none after `request.wait_ms`, or if there is no room any more. A stopping node leases
        nothing and calls every partition missed, which sends a client to another node.

        Raises:
            ChronosError: none of the topic's leaders answers.
        """
        key = (request.topic, request.group)
        await self._broker.ensure_dead_letter_topic(request.topic)
        await self._prepare(request.topic)
        with suppress(NotFound):
            group = await self._broker.lookup(partial(self._broker.group, *key))
            mode = pull_mode(request.group, group.mode)
            if request.mode not in {None, mode}:
                raise Conflict(f"group {request.group!r} has the mode {mode!r}; omit the mode")
            request = replace(request, mode=mode)
            if request.serial and request.serial.number > request.serial.received + 1:
                await self._requeue_lost(replace(request, limit=0))
        if not request.limit:
            return []
        failures: _Failures = {}
        frames = await self._take(self._leaders(request.topic), request, room, failures)
        frames = frames or await self._wait_and_take(request, room, failures)
        if not frames and self._life.is_stopping:
            await trio.sleep(_POLL_S)  # A client that knows only this node asks again at once.
            on_missed(list(range(self._broker.topic(request.topic).partitions)))
        elif missed := self._missed(request.topic, failures):
            if not frames and len(missed) == self._broker.topic(request.topic).partitions:
                no_leader = Overloaded(f"topic {request.topic!r} has no leader now; try again")
                raise next(iter(failures.values()), no_leader)
            on_missed(missed)
        return frames

    def _missed(self, topic: str, failures: _Failures) -> list[int]:
        """Return the partitions that have no leader, or one that has failed."""
        if self._fanout.has_peers:
            with suppress(NotFound):  # Leased events must reach the client.
                leaders = enumerate(self._broker.topic(topic).leaders)
                return [index for index, node in leaders if not node or node in failures]
        return []

    async def settle(self, request: SettleLeases) -> LeasesLost:
        """Send a verdict to the partition's leader."""
        await self._prepare(request.topic)
        leader = self._router.leader(request.topic, request.partition)
        return await self._request(leader, request, LeasesLost)

    async def extend(self, request: ExtendLeases) -> dict[int, LeasesLost]:
        """Send each leader one request for all its partitions, and return their results.

        A partition is left out if it has no leader, or one that does not answer within `wait_ms`.
        """
        await self._prepare(request.topic)
        leaders = self._broker.topic(request.topic).leaders
        me = self._fanout.me
        led = defaultdict[str, list[int]](list)
        for index in request.leases:
            # This node finds out whether an unknown partition is new or gone.
            node = leaders[index] if self._fanout.has_peers and index < len(leaders) else me
            if node:
                led[node].append(index)
        results: dict[int, LeasesLost] = {}

        async def ask(node: str) -> None:
            part = replace(request, leases={index: request.leases[index] for index in led[node]})
            try:
                with trio.move_on_after(request.wait_ms / 1000):
                    answer = await self._request(node, part, LeasesExtended)
                    results.update(answer.partitions)
            except ChronosError as error:
                if not error.retryable:
                    raise
                drop_frames(error)

        await (ask(*led) if len(led) == 1 else run_each(led, ask, len(led)))
        return results

    def _request[R: m.Message](
        self, node: str, message: m.Message, response: type[R]
    ) -> Awaitable[R]:
        """Ask a leader. Only other nodes have a limit on concurrent requests."""
        if node == self._fanout.me:
            return self._fanout.request(node, message, response)
        return self._router.request(node, message, response, PULL)

    async def _requeue_lost(self, request: Pull) -> None:
        """Tell every leader of a lost response. One that fails is left to the ack timeout."""
        leaders = self._leaders(request.topic)

        async def tell(node: str) -> None:
            with suppress(ChronosError):
                await self._lease_from(node, request)

        async with trio.open_nursery() as nursery:
            for node in leaders:
                nursery.start_soon(tell, node)

    async def _wait_and_take(
        self, request: Pull, room: Callable[[], int], failures: _Failures
    ) -> list[m.Deliver]:
        deadline_s = trio.current_time() + max(request.wait_ms / 1000, _POLL_S)
        frames: list[m.Deliver] = []

        def next_deadline_s() -> float:
            nonlocal deadline_s
            if request.serial and self._missed(request.topic, failures):
                deadline_s = min(deadline_s, trio.current_time() + _FAILING_S)
            return deadline_s

        with trio.move_on_at(next_deadline_s()) as scope:
            async with self._watching.exclusive((request.topic, request.group)):
                while not (frames or self._life.is_stopping) and room():
                    scope.deadline = next_deadline_s()
                    try:
                        if ready := await self._watch(request, failures):
                            scope.deadline = math.inf  # Leased events must reach the client.
                            frames = await self._take(ready, request, room, failures)
                    except ChronosError as error:
                        if not error.retryable:
                            raise
                        await trio.sleep(_POLL_S)
        return frames

    async def _prepare(self, topic: str) -> None:
        if topic not in self._metadata.view.topics:
            await self._broker.lookup(partial(self._broker.topic, topic))
        await self._broker.ensure_open(topic)

    def _leaders(self, topic: str) -> list[str]:
        """Return a topic's leaders in random order, so that no backlog starves the others."""
        nodes = self._router.leaders(topic)
        if not nodes:
            raise Overloaded(f"topic {topic!r} has no leader now; try again")
        if len(nodes) == 1:
            return list(nodes)
        return sorted(sorted(nodes), key=lambda _: self._random.random())

    async def _take(
        self, nodes: list[str], request: Pull, room: Callable[[], int], failures: _Failures
    ) -> list[m.Deliver]:
        with await self._output.turn(urgent=True):
            return await self._lease(nodes, request, room, failures)

    async def _lease(
        self, nodes: list[str], request: Pull, room: Callable[[], int], failures: _Failures
    ) -> list[m.Deliver]:
        """Lease ready events from one node after another. Only some need to be available."""
        frames: list[m.Deliver] = []
        errors: list[ChronosError] = []
        for node in nodes:
            limit = room() - sum(len(frame.offsets.cast("q")) for frame in frames)
            is_full = limit <= 0 or sum(len(frame.batch) for frame in frames) >= PULL_BYTES
            if is_full or self._life.is_stopping:
                break
            try:
                frames += await self._lease_from(node, replace(request, limit=limit))
                failures.pop(node, None)
            except ChronosError as error:
                failures[node] = error
                errors.append(error)
                if len(errors) == len(nodes) or not (error.retryable or frames):
                    raise
                drop_frames(error)
        return frames

    async def _lease_from(self, node: str, request: Pull) -> list[m.Deliver]:
        """Ask one leader for events. Raise Timeout early if it is silent and there are others."""
        if node == self._fanout.me or self._router.leaders(request.topic) == {node}:
            return (await self._request(node, request, Pulled)).frames
        key = node, request.topic, request.group
        began_s = trio.current_time()
        is_slow = key in self._late_s
        patience = trio.move_on_after(math.inf if is_slow else _PATIENCE_S)

        async def ask() -> list[m.Deliver]:
            try:
                frames = (await self._request(node, request, Pulled)).frames
                self._note_answer(key, began_s, has_events=bool(frames))
                for frame in frames if patience.cancel_called else ():
                    await self._request(node, _release(request, frame), LeasesLost)
            except ChronosError:
                self._late_s.pop(key, None)
                raise
            else:
                return frames
            finally:
                patience.deadline = math.inf  # Both tasks must agree on whether it was cancelled.
                if patience.cancel_called:
                    self._count_overdue(key, -1)

        if not (request.limit and key in self._overdue):
            try:
                with patience:
                    return await self._broker.run_shielded(ask)
            finally:
                if patience.cancel_called:
                    self._count_overdue(key, 1)
        raise Timeout(f"node {node} has not answered a pull within {_PATIENCE_S} s; try again")

    def _note_answer(self, key: tuple[str, str, str], asked_s: float, *, has_events: bool) -> None:
        now_s = trio.current_time()
        if now_s > asked_s + _PATIENCE_S:
            self._late_s.pop(key, None)
            self._late_s[key] = now_s
            if len(self._late_s) > _SLOW_MAX:
                del self._late_s[next(iter(self._late_s))]
        elif has_events and now_s > self._late_s.get(key, math.inf) + _SLOW_S:
            del self._late_s[key]

    def _count_overdue(self, key: tuple[str, str, str], change: int) -> None:
        self._overdue[key] += change
        if not self._overdue[key]:
            del self._overdue[key]

    async def _watch(self, request: Pull, failures: _Failures) -> list[str]:
        """Wait for a moment, and return early with the leaders that have an event."""
        watch = replace(request, limit=0, wait_ms=_WATCH_MS, serial=None)
        leaders = self._leaders(request.topic)
        ready: list[str] = []

        async def ask(node: str) -> None:
            while True:
                # A leader that has failed must answer at once, because waiting looks like silence.
                question = replace(watch, wait_ms=0) if node in failures else watch
                try:
                    answer = await self._fanout.request(node, question, Pulled)
                except ChronosError as error:
                    drop_frames(error)
                    if error.retryable:
                        failures[node] = error
                else:
                    failures.pop(node, None)
                    if answer.ready:
                        ready.append(node)
                        return
                # However many groups wait, their polls add up to a bounded rate.
                await trio.sleep(_POLL_S * max(len(self._watching) / WATCHES_MAX, 1))

        async def ask_until_any(node: str) -> None:
            await ask(node)
            scope.cancel()

        with self._life.long_poll(_WATCH_MS / 1000) as scope:
            await (
                ask(*leaders)
                if len(leaders) == 1
                else run_each(leaders, ask_until_any, len(leaders))
            )
        return ready


def _release(pull: Pull, frame: m.Deliver) -> SettleLeases:
    """Return the request that hands back events which no client has seen."""
    events = zip(frame.positions.cast("q"), frame.attempts.cast("H"), strict=True)
    leases = [Lease(position, attempt, frame.since_ms) for position, attempt in events]
    nack = SettleLeases(pull.topic, pull.group, frame.partition, leases, "nack", 0, "", False)
    return replace(nack, release="unstarted", worker=pull.worker, cooperative=pull.cooperative)
