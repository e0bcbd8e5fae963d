"""A client that measures how long each fault makes publishing unavailable."""

from dataclasses import dataclass, field
from typing import Final

import trio

from bench.keys import key_of
from chronosdb.client import ChronosError, Event
from tests.process.load.world import PARTITIONS, TOPIC, World
from tests.proof.recorded import Recorded

#: The probe interval while an outage is being measured, and otherwise. A probe costs the nodes as
#: much as a batch of thousands of events.
_BEAT_S: Final = 0.1
_REST_S: Final = 1.0
#: Must exceed the longest allowed outage.
_BEAT_TIMEOUT_S: Final = 30.0
#: Stop waiting for recovery after this long, and leave it to the checker to report.
_OUTAGE_S_MAX: Final = 60.0
#: One key per partition.
_KEYS: Final = tuple(key_of(partition, PARTITIONS) for partition in range(PARTITIONS))


@dataclass(slots=True)
class Probe:
    """An availability probe that repeatedly publishes an event to every partition."""

    world: World
    #: The start time and duration of each successful probe, in seconds of trio's clock.
    beats: list[tuple[float, float]] = field(default_factory=list)
    #: The seconds without a successful probe, by kind of fault.
    outages: dict[str, list[float]] = field(default_factory=dict)
    _acked: trio.Event = field(default_factory=trio.Event)
    _wanted: trio.Event = field(default_factory=trio.Event)

    async def run(self) -> None:
        """Send probes until the load ends."""
        serial = 0
        async with self.world.client("pulse", _BEAT_TIMEOUT_S) as db:
            while not self.world.finishing.is_set():
                serial += 1
                await self._beat(db, serial)
                await trio.sleep(_BEAT_S)
                with trio.move_on_after(_REST_S):
                    await self._wanted.wait()
                self._wanted = trio.Event()

    async def _beat(self, db: Recorded, serial: int) -> None:
        began_s = trio.current_time()
        events = [
            Event(payload=b"beat", message_id=f"pulse-{serial}-{n}", key=key)
            for n, key in enumerate(_KEYS)
        ]
        try:
            await db.publish_many(TOPIC, events)
        except ChronosError as error:
            self.world.counts[f"pulse: {error.code}"] += 1
            return
        self.beats.append((began_s, trio.current_time() - began_s))
        self._acked.set()
        self._acked = trio.Event()

    async def measure(self, fault: str, since_s: float) -> None:
        """Record the outage from `since_s` until a later probe succeeds."""
        await self.wait_for_success(since_s)
        self.outages.setdefault(fault, []).append(round(trio.current_time() - since_s, 2))

    async def wait_for_success(self, since_s: float) -> None:
        """Wait, with a timeout, until a probe that began after `since_s` succeeds."""
        with trio.move_on_after(_OUTAGE_S_MAX):
            while not self.beats or self.beats[-1][0] < since_s:
                self._wanted.set()
                await self._acked.wait()
