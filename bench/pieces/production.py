"""Measure a production day: single publishes to many partitions, consumed and acked meanwhile.

PostgreSQL does the same work through psycopg, if both are installed.
"""

from functools import partial

from bench import day
from bench.case import Case, Piece
from bench.peers import postgres_queue
from bench.peers.postgres import Postgres


def piece(rate: int = 1000, seconds: float = 12.0, topics: int = 8, count: int = 6) -> Piece:
    """Build the cases: one node at `rate`, and three at a fifth of it and at all of it."""
    systems: dict[str, day.Serving] = {
        "ChronosDB": partial(day.serving, topics, count, ()),
        "async_fsync": partial(day.serving, topics, count, ("--async-fsync",)),
    }
    if Postgres.missing() is None:
        systems[Postgres.name] = postgres_queue.serving
    cases = [
        Case(f"{size}, {each:,}/s, {name}", partial(day.measure, serving, nodes, each, seconds))
        for size, nodes, each in (
            ("1 node", 1, rate),
            ("3 nodes", 3, max(1, rate // 5)),
            ("3 nodes", 3, rate),
        )
        for name, serving in systems.items()
    ]
    title = (
        f"production: {seconds:g} s of single publishes to {topics} topics of {count} partitions,"
        " due in 1 to 3 s and consumed meanwhile"
    )
    return Piece("production", title, cases)
