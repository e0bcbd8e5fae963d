"""The state and latest due time of replayed events."""

import pytest

from chronosdb.testing import Broker


@pytest.mark.parametrize("interruption", [None, Broker.restart, Broker.crash])
async def test_a_replay_shows_what_became_of_each_event(chronos_broker, interruption) -> None:
    soon = chronos_broker.now_ms + 5000
    late = chronos_broker.now_ms + 10**9
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        for name in ("kept", "cancelled", "postponed", "advanced"):
            await db.publish("t", b"", message_id=name, at=late)
        await db.cancel("t", "cancelled")
        await db.reschedule("t", "postponed", at=late + 1)
        await db.reschedule("t", "advanced", at=soon)
        await chronos_broker.advance(seconds=6)
        if interruption is not None:
            await interruption(chronos_broker)
        if interruption is Broker.crash:
            await chronos_broker.restart()
        assert [(event.state, event.latest_schedule_ts) async for event in db.replay("t")] == [
            ("pending", late),
            ("cancelled", late),
            ("pending", late + 1),
            ("fired", soon),
        ]
