"""The final phase of a run: end all faults and require due events to arrive in bounded time."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, final

import trio

from chronosdb.client import Event
from chronosdb.wire.errors import ChronosError
from tests.proof.recorded import Recorded
from tests.simulation.media import unrepaired
from tests.simulation.nemesis import Nemesis
from tests.simulation.traces import replicas_of
from tests.simulation.world import TOPIC, World

#: Time allowed beyond the configured timeouts for reconnects, restarts and retry pauses.
_GRACE_MS: Final = 15_000
#: Timeouts that can each delay a delivery once.
_WAITS: Final = ("idle_timeout_ms", "ack_timeout_ms", "backoff_max_ms")
_PUBLISH_MS: Final = 10_000
#: Time allowed after the last delivery for every replica to catch up.
_CATCH_UP_S: Final = 30.0
_POLL_INTERVAL_S: Final = 0.25
#: Time allowed for a due event to fire when there are no faults.
_FIRED_S: Final = 1.0
#: The same for settling withheld events, once their expiry is trusted.
_WITHHELD_S: Final = 2.0
#: The allowance for a periodic fsync that is due: timer rounding, and the disk calls of the write
#: in progress and of the fsync itself.
_ROUNDING_S: Final = 0.005
_SYNC_CALLS: Final = 6
#: The final latency check: the number of events, their spread, and the allowed lateness.
_EVENTS: Final = 8
_SPREAD_MS: Final = 2_000
_PUNCTUAL_MS: Final = 1_000


@final
class Ending:
    """The recovery phase of a run and its liveness checks."""

    def __init__(self, world: World, nemesis: Nemesis) -> None:
        self._world = world
        self._nemesis = nemesis
        self._random = world.rng("ending")

    @property
    def bound_ms(self) -> int:
        """The time allowed to settle an event after healing, or after its due time if later.

        A vanished member keeps its leases, and its partitions in an ordered group, until the idle
        timeout. An ack timeout and a backoff may follow.
        """
        settings = self._world.swarm.settings
        own: list[int] = [settings[name] for name in _WAITS]
        return sum(own) + _GRACE_MS

    async def wait_until_quiet(self, published: trio.Event) -> None:
        """End all faults, then require publishers to finish and groups to drain."""
        world = self._world
        await self._nemesis.heal()
        world.calm.set()
        world.recorder.saw("healed", {"bound_ms": _PUBLISH_MS})
        world.trace.say("healed")
        healed_ms = world.now_ms
        if world.is_cluster:
            await self._wait_for_leaders()
        async with world.connected("judge") as db:
            # Make sure that the checker sees at least one publish after healing.
            with suppress(ChronosError):
                await db.publish_many(TOPIC, [Event(payload=b"")])
        with trio.move_on_after(self.bound_ms / 1000) as patience:
            await published.wait()
        if patience.cancelled_caught:
            world.violation(
                f"I16: a publisher or operator is stuck {self.bound_ms} ms after healing"
            )
        # Wait for the last near-term due time, which a backward clock step may have postponed.
        due_ms = max(healed_ms, world.soon_until_ms)
        async with world.connected("judge") as db:
            await trio.sleep(max(0, due_ms - world.now_ms) / 1000 + _FIRED_S)
            await self._drain(db)
            if world.swarm.thorough:
                await self._check_latency(db)
                await self._drain(db)
        if world.swarm.expiring:
            await trio.sleep(world.swarm.settings["clock_trust_after_ms"] / 1000 + _WITHHELD_S)
        groups = [name for name, _, _ in world.swarm.groups]
        world.recorder.saw("drained", {"topic": TOPIC, "groups": groups})
        await self._check_durability()

    async def _check_durability(self) -> None:
        """Require the events acked so far to be synced: now, or within a periodic fsync interval."""
        world = self._world
        promised = world.recorder.promised()
        if world.syncs_later:
            world.check_survival(synced=False)
            interval_s = world.swarm.settings["fsync_interval_ms"] / 1000
            await trio.sleep(interval_s + _ROUNDING_S + _SYNC_CALLS * world.swarm.disk_s)
        world.check_survival(promised)

    async def rebuild_views(self) -> None:
        """Check that rebuilding the views changes neither pending events nor group progress."""
        before = await self._account()
        await self._nemesis.restart(without_views=True)
        after = await self._account()
        if before != after:
            self._world.violation(f"rebuilt views differ from the originals: {before} / {after}")

    async def stop(self) -> None:
        """Stop a standalone node cleanly, or kill a whole cluster once its replicas catch up."""
        if self._world.is_cluster:
            async with trio.open_nursery() as nursery:
                # A bad sector stops its node only when that block is written, which may be now.
                nursery.start_soon(self._nemesis.supervise)
                await self._wait_for_replicas()
                nursery.cancel_scope.cancel()
            await self._nemesis.kill_all()
        else:
            await self._nemesis.stop()

    async def _wait_for_leaders(self) -> None:
        with trio.move_on_after(_PUBLISH_MS / 1000):
            while self._unserved():  # noqa: ASYNC110 - polls the nodes
                await trio.sleep(_POLL_INTERVAL_S)
            return
        self._world.violation(f"I16: no leader {_PUBLISH_MS} ms after healing: {self._unserved()}")

    def _unserved(self) -> list[int]:
        """Return the partitions that have no serving leader."""
        served = {
            identity.partition
            for computer in self._world.computers
            for identity, _, leads in replicas_of(computer)
            if leads and identity.topic == TOPIC
        }
        return sorted(set(range(self._world.swarm.partitions)) - served)

    async def _wait_for_replicas(self) -> None:
        starts = self._starts()
        with trio.move_on_after(_CATCH_UP_S) as patience:
            latest_s = patience.deadline + _PUBLISH_MS / 1000
            while behind := [*self._behind(), *unrepaired(self._world)]:
                await trio.sleep(_POLL_INTERVAL_S)
                if starts < (starts := self._starts()):
                    # A bad sector has only now stopped its node, which gets I16's time to recover.
                    recovered_s = min(trio.current_time() + _PUBLISH_MS / 1000, latest_s)
                    patience.deadline = max(patience.deadline, recovered_s)
            self._world.recorder.saw("level", {"topic": TOPIC})
            return
        self._world.violation(f"I10: replicas still lag {_CATCH_UP_S} s after healing: {behind}")

    def _starts(self) -> int:
        return sum(computer.lives for computer in self._world.computers)

    def _behind(self) -> Iterator[str]:
        """Describe the replicas that are out of sync or have a stale high watermark."""
        view = self._world.metadata_view()
        if view is None:
            yield "no running node has the metadata"
            return
        ends: dict[tuple[str, int], list[tuple[int, int]]] = {}
        for computer in self._world.computers:
            for identity, status, _ in replicas_of(computer):
                place = identity.topic, identity.partition
                ends.setdefault(place, []).append((status.end_lsn, status.high_watermark))
        for topic in view.topics.values():
            for index, (isr, replicas) in enumerate(zip(topic.isrs, topic.replicas, strict=True)):
                place = topic.name, index
                if set(isr) != set(replicas):
                    yield f"{place}: {replicas}, in sync {isr}"
                # A node that is still starting has not opened its replicas yet.
                some = ends.get(place, [])
                if len(some) < len(replicas) or len({end for both in some for end in both}) > 1:
                    yield f"{place}: ends and high watermarks {some} of {replicas}"

    async def _check_latency(self, db: Recorded) -> None:
        """Wait for vanished members to time out, then publish events that must arrive on time."""
        world = self._world
        settings = self._world.swarm.settings
        await trio.sleep((settings["idle_timeout_ms"] + settings["ack_timeout_ms"]) / 1000)
        # With one credit, each delivery waits for the previous ack.
        bound_ms = _PUNCTUAL_MS + round(_EVENTS * 1000 * self._settling_s)
        now_ms = world.now_ms
        dues = [now_ms + self._random.randint(0, _SPREAD_MS) for _ in range(_EVENTS)]
        self._say_healthy(bound_ms, on=True)
        await db.publish_many(TOPIC, [Event(payload=b"", schedule_ts=due_ms) for due_ms in dues])
        await trio.sleep((_SPREAD_MS + 2 * bound_ms) / 1000)
        self._say_healthy(bound_ms, on=False)

    def _say_healthy(self, bound_ms: int, *, on: bool) -> None:
        for name, _, _ in self._world.swarm.groups:
            seen = {"topic": TOPIC, "group": name, "bound_ms": bound_ms, "on": on}
            self._world.recorder.saw("healthy", seen)

    async def _drain(self, db: Recorded) -> None:
        began_s = trio.current_time()
        most = 0
        with trio.move_on_after(self.bound_ms / 1000) as patience:
            while True:
                left, lag = await self._left(db)
                if not left:
                    return
                # Extend the deadline per event: with one credit, each ack needs its own sync.
                most = max(most, lag)
                patience.deadline = began_s + self.bound_ms / 1000 + most * self._settling_s
                await trio.sleep(_POLL_INTERVAL_S)
        left, _ = await self._left(db)
        waited_ms = round((trio.current_time() - began_s) * 1000)
        self._world.violation(f"I4: {left} after {waited_ms} ms without faults")

    @property
    def _settling_s(self) -> float:
        """The worst-case time to deliver and ack one event."""
        return 4 * self._world.swarm.latency_s + 6 * self._world.swarm.disk_s

    async def _left(self, db: Recorded) -> tuple[list[str], int]:
        """Return a description of each lagging group, and the total known lag."""
        left = list[str]()
        lag = 0
        world = self._world
        for name, _, _ in world.swarm.groups:
            try:
                info = await db.group(TOPIC, name)
            except ChronosError as error:
                left.append(f"group {name}: {error}")
            else:
                lag += info.lag
                unknown = world.swarm.partitions - len(info.partitions)
                if info.lag or unknown:
                    behind = f"{info.lag} events behind, with {unknown} partitions not reporting"
                    left.append(f"group {name} is {behind}")
        return left, lag

    async def _account(self) -> dict[str, Any]:
        """Fetch the pending events and each group's progress."""
        async with self._world.connected("judge") as db:
            pending = await db.pending(TOPIC)
            groups = [await db.group(TOPIC, name) for name, _, _ in self._world.swarm.groups]
        return {
            "pending": [(row.partition, row.offset, row.schedule_ts) for row in pending],
            "groups": [
                [(row.partition, row.position, row.end, row.lag) for row in group.partitions]
                for group in groups
            ],
        }
