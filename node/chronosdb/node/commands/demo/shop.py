"""The made-up workload of a web shop, which gives every view of the dashboard something to show."""

from collections.abc import Callable
from itertools import count
from math import sin
from typing import Final

import trio

from chronosdb.client import Client, Event

_HOUR_MS: Final = 3_600_000
#: By topic: id prefix, consumer group, number of events, and the hours that they are spread over.
_TOPICS: Final = {
    "payment-timeouts": ("payment", "billing", 4800, 2),
    "cart-reminders": ("cart", "mailer", 14_200, 30),
    "webhooks": ("hook", "dispatcher", 3100, 5),
    "auction-closings": ("lot", "auctions", 9400, 14 * 24),
    "renewals": ("plan", "billing", 12_600, 365 * 24),
}
#: The jobs' names, by id prefix.
_TASKS: Final = {
    "payment": "expire_payment",
    "checkout": "confirm_checkout",
    "cart": "remind_of_cart",
    "hook": "notify_partner",
    "failing": "sync_stock",
    "lot": "close_auction",
    "plan": "renew_plan",
}
_SCHEDULES: Final = (
    ("daily-digest", "cart-reminders", "0 8 * * MON-FRI", "Europe/Berlin"),
    ("monthly-invoices", "renewals", "0 3 1 * *", "America/New_York"),
    ("partner-sync", "webhooks", "*/5 * * * *", "UTC"),
)
_REASONS: Final = ("HTTP 503 from partner.example", "timed out after 30 s", "invalid signature")
#: Multiples of this number are spread evenly modulo 1.
_GOLDEN: Final = 0.6180339887


async def run_shop(
    db: Client,
    now_ms: Callable[[], int],
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Create the topics, events and schedules; then publish and consume until cancelled."""
    async with trio.open_nursery() as nursery:
        for topic, (prefix, group, size, hours) in _TOPICS.items():
            await db.create_topic(topic, partitions=2)
            nursery.start_soon(_consume, db, topic, group)
            start_ms = now_ms() + 5000
            events = [_event(prefix, n, start_ms + _delay_ms(n, hours)) for n in range(size)]
            await db.publish_many(topic, events)
        for name, topic, cron, zone in _SCHEDULES:
            await db.schedules.put(name, topic, name, cron=cron, tz=zone)
        async with db.consume("payment-timeouts", group="analytics"):
            pass  # A group without consumers builds up lag.
        await db.publish_many("webhooks", [_event("failing", n, now_ms()) for n in range(17)])
        task_status.started()
        for n in count():
            await db.publish_many("payment-timeouts", [_event("checkout", n, now_ms() + 6000)])
            await trio.sleep(0.1 + 0.05 * sin(n / 40))


def _delay_ms(number: int, hours: int) -> int:
    """Return delays that come in waves, and are more often short than long."""
    share = number * _GOLDEN % 1
    return int((share + sin(share * 44) / 110) ** 1.25 * hours * _HOUR_MS)


def _event(prefix: str, number: int, due_ms: int) -> Event:
    customer = 1000 + number * 37 % 900
    return Event(
        payload=b'{"customer": %d, "cents": %d}' % (customer, 499 + number * 700 % 19_000),
        message_id=f"{prefix}-{number}",
        key=f"customer-{customer}",
        meta={"task": _TASKS[prefix]},
        schedule_ts=due_ms,
    )


async def _consume(db: Client, topic: str, group: str) -> None:
    """Ack all events, but dead-letter each "failing" one once, so that its retry succeeds."""
    failed: set[str] = set()
    async with db.consume(topic, group=group) as events:
        async for event in events:
            if event.message_id.startswith("failing") and event.message_id not in failed:
                failed.add(event.message_id)
                await event.dead_letter(_REASONS[len(failed) ** 2 % 7 // 2])
            else:
                await event.ack()
