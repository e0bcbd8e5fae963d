"""Measure how fast a large ordered group on three nodes settles after each change.

A group has settled when every partition has one member, assignments differ in size by at most one,
and a new event has been delivered from each partition.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from random import choice
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.keys import key_of
from bench.lab import Lab
from bench.node_process import NodeProcess, addresses
from chronosdb.client import ChronosError, Client, Event, connect

TOPIC: Final = "orders"
GROUP: Final = "workers"
CLIENTS: Final = 10
_POLL_S: Final = 0.05


def piece(count: int = 64, members: int = 10) -> Piece:
    """Build the case: ten clients with `members` each, on `count` partitions."""
    case = Case(
        f"{CLIENTS * members} members, {count} partitions", partial(_measure, count, members)
    )
    return Piece("rebalance", "rebalance: seconds until every partition delivers again", [case])


def _measure(count: int, members: int, lab: Lab) -> Figures:
    with lab.cluster(3) as nodes:
        return lab.run_here(_Group(nodes, count, members).change)


class _Group:
    """The consuming clients, and the ids of the events that they received."""

    def __init__(self, nodes: Sequence[NodeProcess], partitions: int, members: int) -> None:
        self._nodes = nodes
        self._keys = [key_of(number, partitions) for number in range(partitions)]
        self._members = members
        self._clients: list[anyio.CancelScope] = []
        self._arrived: set[str] = set()

    async def change(self) -> Figures:
        """Make each change in turn, and time it."""
        figures = {}
        node = choice(self._nodes)
        async with (
            connect(addresses(self._nodes), timeout=60) as db,
            anyio.create_task_group() as tasks,
        ):
            await db.create_topic(TOPIC, len(self._keys), replication=3)
            for name, clients, action in (
                ("all join s", CLIENTS, None),
                ("a fifth leave s", CLIENTS - 2, None),
                ("they return s", CLIENTS, None),
                ("node killed s", CLIENTS, node.kill),
                ("node restarted s", CLIENTS, node.start),
            ):
                began_s = time.monotonic()
                while len(self._clients) > clients:
                    self._clients.pop().cancel()
                while len(self._clients) < clients:
                    self._clients.append(anyio.CancelScope())
                    tasks.start_soon(self._client, self._clients[-1])
                if action:
                    await anyio.to_thread.run_sync(action)
                await self._settled(db)
                figures[name] = time.monotonic() - began_s
            tasks.cancel_scope.cancel()
        return figures

    async def _client(self, scope: anyio.CancelScope) -> None:
        with scope:
            async with (
                connect(addresses(self._nodes), timeout=60) as db,
                anyio.create_task_group() as members,
            ):
                for _ in range(self._members):
                    members.start_soon(self._member, db)

    async def _member(self, db: Client) -> None:
        async with db.consume(TOPIC, group=GROUP, credits=16) as deliveries:
            async for delivery in deliveries:
                self._arrived.add(delivery.message_id)
                with suppress(ChronosError):
                    await delivery.ack()

    async def _settled(self, db: Client) -> None:
        while not await self._is_fair(db):  # noqa: ASYNC110 - polls the nodes
            await anyio.sleep(_POLL_S)
        results = await db.publish_many(TOPIC, [Event(payload=b"x", key=key) for key in self._keys])
        while not {result.message_id for result in results} <= self._arrived:  # noqa: ASYNC110
            await anyio.sleep(_POLL_S)

    async def _is_fair(self, db: Client) -> bool:
        try:
            info = await db.group(TOPIC, GROUP)
        except ChronosError:
            return False
        held = Counter[str]()
        for one in info.members:
            held[one.member] += len(one.partitions)
        owned = sorted(number for one in info.members for number in one.partitions)
        return (
            not info.unknown
            and len(held) == len(self._clients) * self._members
            and owned == list(range(len(self._keys)))
            and max(held.values()) - min(held.values()) <= 1
        )
