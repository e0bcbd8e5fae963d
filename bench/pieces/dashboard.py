"""Measure the dashboard's first screen, and its effect on lateness, by the number pending."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from itertools import pairwise
from statistics import median
from typing import Final

from bench.ahead import publish_ahead
from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.host import free_ports
from bench.lab import Lab
from bench.load import now_ms
from bench.node_process import NodeProcess
from bench.quantiles import spread
from bench.reminders import TOPIC, filled_home
from chronosdb.node.frontends.http import dashboard

VIEWERS: Final = 10
#: How often the page polls.
POLL_MS: Final = 2000
#: The viewers poll in every second period of this length, so that noise affects both kinds alike.
PERIOD_MS: Final = 2 * POLL_MS
TIMELINE: Final = "/api/v1/timeline"
HISTORY: Final = "/api/v1/history"


def piece(
    count: tuple[int, ...] = (10_000, 10_000_000), rate: int = 5000, seconds: float = 32.0
) -> Piece:
    """Build a case for each number of pending events."""
    span_ms = max(int(seconds * 1000), 2 * PERIOD_MS)
    cases = [Case(f"{n:,} pending", partial(_measure, n, rate, span_ms)) for n in count]
    title = f"dashboard: {VIEWERS} viewers, and lateness at {rate:,}/s with and without them"
    return Piece("dashboard", title, cases, baseline=cases[0].name)


def _measure(count: int, rate: int, span_ms: int, lab: Lab) -> Figures:
    http = f"127.0.0.1:{free_ports(1)[0]}"
    with filled_home(lab, count) as (home, stored), NodeProcess(home, ["--http", http]) as node:
        node.wait_until_idle()
        _check_counts(http, stored.reminders.pending)
        return {**_first_screen(http), **_lateness(lab, node, http, rate, span_ms)}


def slowest_view_s(http: str) -> float:
    """Return the seconds of the slowest request that a view of the reminders makes."""
    routes = ("", "/events?limit=50", "/groups", "/partitions", "/events?key=user-77")
    paths = [TIMELINE, HISTORY, *(f"/api/v1/topics/{TOPIC}{route}" for route in routes)]
    paths += (f"/api/v1/{name}" for name in ("topics", "cluster", "schedules", "webhooks"))
    times_s = [time.monotonic()]
    with closing(HTTPConnection(http, timeout=120)) as connection:
        for path in paths:
            _get(connection, path)
            times_s.append(time.monotonic())
    return max(end_s - start_s for start_s, end_s in pairwise(times_s))


def _check_counts(http: str, count: int) -> None:
    with closing(HTTPConnection(http, timeout=30)) as connection:
        timeline = json.loads(_get(connection, TIMELINE))
    shown = timeline["topics"][0]["pending"]
    if shown != count:
        raise BenchError(f"the timeline shows {shown:,} of {count:,} events")


def _first_screen(http: str) -> Figures:
    """Let each viewer fetch everything that a browser with an empty cache does, three times."""
    paths = [*dashboard.routes(), "/api/v1/whoami", TIMELINE, HISTORY]
    rounds = _view(http, paths, [now_ms() + n * POLL_MS for n in range(3)])
    return {"first screen ms": median(ms for one in rounds for ms in one)}


def _lateness(lab: Lab, node: NodeProcess, http: str, rate: int, span_ms: int) -> Figures:
    ahead = publish_ahead(lab, node.address, rate * span_ms // 1000, span_ms)

    def is_watched(time_ms: int) -> bool:
        return (time_ms - ahead.due_ms) // PERIOD_MS % 2 == 1

    starts_ms = range(ahead.due_ms, ahead.due_ms + span_ms, POLL_MS)
    rounds = _view(http, [TIMELINE, HISTORY], list(filter(is_watched, starts_ms)))
    receipts = ahead.result()
    late_ms: dict[bool, list[float]] = {False: [], True: []}
    for due_ms, late in zip(receipts.due_ms, receipts.late_ms(), strict=True):
        late_ms[is_watched(due_ms)].append(late)
    unwatched, watched = (spread(values)["p99 ms"] for values in late_ms.values())
    return {
        # The first poll of a period finds no fresh timeline, and waits for the counters.
        "uncached timeline ms": median(one[0] for one in rounds[::2]),
        "p99 ms, no viewers": unwatched,
        "p99 ms, viewers": watched,
        "p99 ratio": watched / unwatched,
    }


def _view(http: str, paths: list[str], starts_ms: list[int]) -> list[tuple[float, ...]]:
    """Fetch `paths` in rounds, with the viewers evenly spaced; return each round's durations."""

    def viewer(number: int) -> list[float]:
        durations_ms = []
        with closing(HTTPConnection(http, timeout=30)) as connection:
            for start_ms in starts_ms:
                wait_ms = max(0, start_ms + number * POLL_MS / VIEWERS - now_ms())
                if wait_ms > POLL_MS:  # The node would close the idle connection.
                    connection.close()
                time.sleep(wait_ms / 1000)
                began_s = time.monotonic()
                for path in paths:
                    _get(connection, path)
                durations_ms.append((time.monotonic() - began_s) * 1000)
        return durations_ms

    with ThreadPoolExecutor(VIEWERS) as viewers:
        return list(zip(*viewers.map(viewer, range(VIEWERS)), strict=True))


def _get(connection: HTTPConnection, path: str) -> bytes:
    connection.request("GET", path)
    response = connection.getresponse()
    if response.status != 200:
        raise BenchError(f"GET {path} failed with status {response.status}")
    return response.read()
