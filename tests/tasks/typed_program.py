"""A user's program. Each line that ends in "wrong" has a planted mistake, and no other has one."""

from dataclasses import dataclass
from typing import assert_type

from psycopg import AsyncConnection
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from chronosdb.tasks import Job, Status, Tasks, progress, transaction

jobs = Tasks("shop")


@dataclass
class Receipt:
    cents: int


@jobs.task(max_attempts=6, backoff="1m")
async def pay(order: str, cents: int = 1) -> Receipt:
    await progress(order)
    resize.send_in(transaction(), cents)
    resize.send_in(transaction(), order)  # wrong
    return Receipt(cents)


@jobs.task
def resize(width: int) -> str:
    progress(width)
    return str(width)


@pay.on_failure
async def give_up(order: str, cents: int = 1) -> None:
    await progress([order, cents])


def unfit_hook(order: int) -> None:
    progress(order)


pay.on_failure(unfit_hook)  # wrong
jobs.task(max_attempts="6")  # wrong
jobs.task(retries=6)  # wrong


async def in_sql(blocking: Session, session: AsyncSession, raw: AsyncConnection) -> None:
    assert_type(pay.send_in(blocking, "a"), Job[Receipt])
    assert_type(await pay.send_in(session, "a"), Job[Receipt])
    assert_type(await pay.send_in(raw, "a"), Job[Receipt])
    pay.send_in(session, "a")  # wrong


async def main() -> None:
    job = await pay.send("a", cents=2)
    assert_type(job, Job[Receipt])
    assert_type(await job.result(timeout=1), Receipt)
    assert_type(await pay.job("a").status(), Status[Receipt])
    assert_type(await (await pay.using(after="1h").using(key="k").send("a")).result(), Receipt)
    assert_type(await pay("a"), Receipt)
    assert_type(resize(1), str)
    assert_type(resize.send_sync(1).result_sync(), str)
    await pay.send(1)  # wrong
    await pay.send()  # wrong
    await pay.send("a", cent=2)  # wrong
    await pay.using(after=1).send("a", "2")  # wrong
    pay.using(delay=1)  # wrong
    pay.delay("a")  # wrong
    pay.sned("a")  # wrong
    resize.using(after=1).send_sync("1")  # wrong
    _text: str = await (await pay.using(after=1).send("a")).result()  # wrong
