"""Compare the revocation of many Celery tasks, from 10 ms away, on ChronosDB and on Redis."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from threading import Thread
from typing import Final

from bench.case import Case, Figures, Piece
from bench.distance import distant
from bench.errors import BenchError
from bench.lab import Lab, interrupted_after
from bench.peers.redis import plain_redis

_ROUND_TRIP_S: Final = 0.01
_QUEUES: Final = 20
#: Longer than a producer caches anything.
_PAUSE_S: Final = 2.5
#: On Redis, Celery waits for a response, and retries a control command, without a limit.
_LIMIT_S: Final = 120.0


def piece(events: int = 1000) -> Piece:
    """Build a case for each broker."""
    cases = [Case(name, partial(_measure, name, events)) for name in ("ChronosDB", "Redis")]
    title = (
        f"revoke: {events:,} Celery tasks, half of them delayed, in one of {_QUEUES} queues that all"
        " have a backlog, from 10 ms away; until a listener near the broker hears of it, and until"
        " the call returns"
    )
    return Piece("revoke", title, cases, baseline=cases[0].name)


@contextmanager
def _broker(name: str, lab: Lab) -> Iterator[tuple[str, str]]:
    if name == "Redis":
        with plain_redis(lab) as port:
            yield "redis", f"127.0.0.1:{port}"
    else:
        with lab.node() as node:
            yield "chronos", node.address


def _measure(name: str, tasks: int, lab: Lab) -> Figures:
    with _broker(name, lab) as (scheme, address), distant(address, _ROUND_TRIP_S) as far:
        return lab.run(_revoke, f"{scheme}://{address}", f"{scheme}://{far}", tasks)


async def _revoke(near_url: str, far_url: str, tasks: int, limit_s: float = _LIMIT_S) -> Figures:
    celery = import_module("celery")
    heard_s: list[float] = []
    with (
        interrupted_after(limit_s),
        celery.Celery(broker=near_url) as near,
        celery.Celery(broker=far_url) as far,
    ):
        for number in range(10 * _QUEUES):
            near.send_task("job", queue=f"q{number % _QUEUES}")
        ids = [
            near.send_task("job", queue="q0", countdown=n % 2 * 3600 or None).id
            for n in range(tasks)
        ]
        with near.connection() as connection:
            node = near.control.mailbox(connection).Node("worker", channel=connection.channel())
            node.listen(callback=lambda *_: heard_s.append(time.perf_counter()))

            def listen() -> None:
                for _ in range(30):
                    with suppress(TimeoutError):
                        connection.drain_events(timeout=0.5)
                    if len(heard_s) == 2:
                        return

            (listener := Thread(target=listen, daemon=True)).start()
            time.sleep(0.5)  # noqa: ASYNC251 - the process does nothing else
            far.control.revoke("connects")
            time.sleep(_PAUSE_S)  # noqa: ASYNC251
            began_s = time.perf_counter()
            far.control.revoke(ids)
            returned_s = time.perf_counter()
            listener.join()
    if len(heard_s) != 2:
        raise BenchError("the listener did not hear of the revocation")
    return {"heard ms": (heard_s[1] - began_s) * 1000, "returned ms": (returned_s - began_s) * 1000}
