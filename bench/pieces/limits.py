"""Take the documented limits on numbers of things to their values, and restart the node there."""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from typing import Final, TypeAlias

import anyio

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import Lab
from bench.raw_client import RawClient, allow_connections, subscribe
from chronosdb.client import ChronosError, Client, connect
from chronosdb.node.configuration.config import Config
from chronosdb.node.groups.tally import CONNECTION_MAX, NODE_MAX
from chronosdb.raft import limits
from chronosdb.wire import messages as m

#: Adds the items with some numbers to the node at an address. The stack keeps connections open.
Add: TypeAlias = Callable[[str, range, ExitStack], None]

_TOKEN: Final = "the-benchmark's-administrator"
#: Groups and subscriptions are spread over this many topics, and partitions come in this many.
_SPREAD: Final = 100
_PIPELINED: Final = 512


def piece(percent: int = 100) -> Piece:
    """Build a case for each limit. At 100 percent, the node must refuse one more."""
    rows: list[tuple[str, int, Add]] = [
        ("connections", Config().max_connections, _connections),
        ("subscriptions", NODE_MAX[0], _subscriptions),
        ("topics", limits.TOPICS_MAX, _each(lambda db, n: db.create_topic(f"t{n}"))),
        ("partitions", limits.PARTITIONS_MAX, _each(_partitions, _SPREAD)),
        ("groups", limits.GROUPS_MAX, _each(_group)),
        ("schedules", limits.SCHEDULES_MAX, _each(_schedule)),
        ("users", limits.ACCOUNTS_MAX, _each(lambda db, n: db.auth.create_user(f"u{n}", []))),
    ]
    cases = [
        Case(f"{limit * percent // 100:,} {name}", partial(_measure, name, limit, percent, add))
        for name, limit, add in rows
    ]
    return Piece("limits", "limits: node CPU time per item of the first and last tenth", cases, 1)


def _measure(name: str, limit: int, percent: int, add: Add, lab: Lab) -> Figures:
    options = ["--idle-timeout=1d"]
    tenth = limit * percent // 1000
    if name == "users":
        (path := lab.directory / "token").write_text(_TOKEN)
        options.append(f"--admin-token-file={path}")
    with lab.node(*options) as node, ExitStack() as stack:
        if name in {"subscriptions", "groups", "schedules"}:
            stack.callback((client := RawClient(node.address)).close)
            client.call([m.CreateTopic(n + 1, f"t{n}", 1, {}) for n in range(_SPREAD)])
        costs_us = []
        for start in range(0, 10 * tenth, tenth):
            before_s = node.cpu_s()
            add(node.address, range(start, start + tenth), stack)
            costs_us.append((node.cpu_s() - before_s) / tenth * 1e6)
        if percent == 100 and not _is_refused(partial(add, node.address, range(limit, limit + 1))):
            raise BenchError(f"the node accepts more than {limit:,} {name}")
        figures = {"first µs": costs_us[0], "last µs": costs_us[-1], "MB": node.rss_bytes() / 1e6}
        figures["stop s"] = node.stop()
        node.start()
        return figures | {"start s": node.ready_s}


def _is_refused(add: Callable[[ExitStack], None]) -> bool:
    refused = False
    try:
        with ExitStack() as stack:
            add(stack)
    except* BenchError, ChronosError, ConnectionError:
        refused = True
    return refused


def _connections(address: str, numbers: range, stack: ExitStack) -> None:
    allow_connections(numbers.stop)
    for _ in numbers:
        stack.callback(RawClient(address).close)


def _subscriptions(address: str, numbers: range, stack: ExitStack) -> None:
    for start in range(0, len(numbers), _PIPELINED):
        if start % CONNECTION_MAX[0] == 0:
            stack.callback((client := RawClient(address)).close)
        some = numbers[start : start + _PIPELINED]
        client.call([subscribe(n + 1, f"t{n % _SPREAD}", "g", f"m{n}") for n in some])


def _each(create: Callable[[Client, int], Awaitable[object]], step: int = 1) -> Add:
    async def add(address: str, numbers: range) -> None:
        async def caller() -> None:
            for number in left:
                await create(db, number)

        left = iter(numbers[::step])
        async with (
            connect(address, token=_TOKEN, timeout=30) as db,
            anyio.create_task_group() as callers,
        ):
            for _ in range(16):
                callers.start_soon(caller)

    return lambda address, numbers, _stack: anyio.run(add, address, numbers)


async def _partitions(db: Client, number: int) -> None:
    await db.create_topic(f"t{number}", _SPREAD)


async def _group(db: Client, number: int) -> None:
    await db.create_group(f"t{number % _SPREAD}", f"g{number}")


async def _schedule(db: Client, number: int) -> None:
    await db.schedules.put(f"s{number}", f"t{number % _SPREAD}", b"", cron="0 0 1 1 *")
