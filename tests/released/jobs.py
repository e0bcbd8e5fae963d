"""Statuses, results and typed tasks (feature level 9): their application, and what is asked of them."""

import asyncio
import datetime as dt
from dataclasses import dataclass
from typing import Any

from chronosdb.client import Client
from chronosdb.tasks import JobFailed, Tasks, transaction
from tests.released.compare import Facts

#: The ids of the jobs in each topic `results-ERA` that have reported that status.
REPORTED = ("succeeded", "failed", "retried", "ignored", "cancelled", "terminated", "expired")
#: The status of each other job there. Only the first life has a lease grace that can end.
OTHERS = {"large": "succeeded", "committed": "succeeded", "unknown": "unknown", "lost": "lost"}
RESULT = {"text": "grüß", "rows": [1, 2.5, None, True]}
#: The states of the jobs of the task `pay`, by id.
PAYMENTS = {"paid": "succeeded", "refused": "failed", "due": "waiting", "later": "waiting"}


@dataclass
class Order:
    cents: int
    placed: dt.datetime
    note: bytes


@dataclass
class Receipt:
    order: Order
    lines: list[str]


def order(cents: int) -> Order:
    return Order(cents, dt.datetime(2027, 1, 4, 12, tzinfo=dt.UTC), b"\0\xff")


class Shop:
    """The tasks of one life. Their options are stored, so they must not change."""

    def __init__(self, era: str) -> None:
        self.jobs = Tasks(f"shop-{era}")

        @self.jobs.task(max_attempts=1, mode="keyed")
        async def pay(order: Order, lines: list[str]) -> Receipt:
            if order.cents <= 0:
                raise ValueError("nothing to pay")
            self.thank.using(message_id=f"for-{order.cents}").send_in(transaction(), order.cents)
            return Receipt(order, lines)

        @self.jobs.task
        def thank(cents: int) -> str:
            return f"thank you for {cents}"

        @self.jobs.task(cron="0 3 * * *", tz="Europe/Berlin")
        async def nightly() -> None:
            pass

        self.pay = pay
        self.thank = thank
        self.nightly = nightly


async def stored(db: Client, era: str) -> Facts:
    """Each job keeps its status and its result, and a typed result its type."""
    topic = f"results-{era}"
    found: Facts = {}
    for name in (*REPORTED, *OTHERS):
        story = await db.story(topic, name)
        outcome = story and story.of("clerk")
        reasons = outcome and [one.reason for one in outcome.failures]
        found[f"get {topic} {name} in a group"] = story and [
            outcome.status,
            outcome.result,
            reasons,
        ]
    failures = db.group_events(topic, "clerk", status=["failed", "lost"])
    found[f"{topic} failed in a group"] = sorted([one.event.message_id async for one in failures])
    shop = Shop(era)
    async with shop.jobs.running(db, worker=False):
        for name in PAYMENTS:
            status = await shop.pay.job(name, key=name).status()
            found[f"get payment {era} {name} in a group"] = [
                status.state,
                status.result,
                status.error,
            ]
        found[f"get thanks {era} in a group"] = (await shop.thank.job("for-1").status()).result
    return found


async def used(db: Client, era: str) -> Facts:
    """A waiter gets stored endings, waiting jobs run, and a new hook gets the earlier dead letter."""
    story = await db.wait(f"results-{era}", "succeeded")
    shop = Shop(era)
    unpaid: asyncio.Queue[list[Any]] = asyncio.Queue()

    @shop.pay.on_failure
    async def give_up(order: Order, lines: list[str]) -> None:
        unpaid.put_nowait([order, lines])

    async with shop.jobs.running(db):
        await db.reschedule(shop.pay.topic, "later", key="later")
        results = [await ending(shop.pay.job(name, key=name)) for name in PAYMENTS]
        again = await shop.pay.using(message_id="paid", key="paid").send(order(1), ["paid"])
        letter = await unpaid.get()
    schedule = await db.schedules.get(shop.nightly.topic)
    return {
        f"get waited {era}": story.of("clerk").result,
        f"get payments {era}": results,
        f"publish payment {era}": again.duplicate,
        f"unpaid {era}": letter,
        f"schedule of a task {era}": [schedule.cron, schedule.tz, schedule.paused],
    }


async def ending(job: Any) -> Any:
    """A job's result, or else its state and error."""
    try:
        return await job.result()
    except JobFailed as failure:
        return [failure.state, failure.error]
