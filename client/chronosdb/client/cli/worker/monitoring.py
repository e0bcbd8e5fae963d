"""The health check and Prometheus metrics of `chronos worker --http`."""

import socket
import socketserver
import sys
import threading
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from itertools import accumulate
from typing import Any, Final, NamedTuple, TypeAlias, override

import click
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from chronosdb.client import CallReport
from chronosdb.client.cli.exits import Failure

_BOUNDS_S: Final = (0.001, 0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 30.0, 60.0, 300.0, 3600.0)
_LABELS: Final = ("topic", "group", "handler")
_FAILURES: Final = ("error", "timeout", "retry", "reject")
_HISTOGRAMS: Final = {
    "duration": "Duration of handler calls.",
    "lateness": "Time from an event's due time to the start of its first attempt.",
}
_CONNECTIONS_MAX: Final = 32

#: An outcome, or a histogram with a bucket's index or "sum".
_Series: TypeAlias = str | tuple[str, int | str]


@dataclass(slots=True)
class Totals:
    """Counts of calls by handler, which can be sent between processes and added up."""

    handlers: dict[tuple[str, ...], defaultdict[_Series, float]] = field(default_factory=dict)

    def record(self, call: CallReport) -> None:
        """Count one call."""
        counts = self._counts((call.topic, call.group, call.handler))
        counts[call.outcome] += 1
        for name, value_s in (("duration", call.duration_s), ("lateness", call.lateness_s)):
            if value_s is not None:
                counts[name, bisect_left(_BOUNDS_S, value_s)] += 1
                counts[name, "sum"] += value_s

    def add(self, other: Totals) -> None:
        """Add the counts of `other`."""
        for labels, counts in other.handlers.items():
            for series, count in counts.items():
                self._counts(labels)[series] += count

    def _counts(self, labels: tuple[str, ...]) -> defaultdict[_Series, float]:
        return self.handlers.get(labels) or self.handlers.setdefault(labels, defaultdict(float))


class Snapshot(NamedTuple):
    """The state of all processes together."""

    totals: Totals
    healthy: int
    lost_threads: int
    restarts: int


class _Metrics(Collector):
    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    @override
    def collect(self) -> Iterator[Metric]:
        totals, healthy, lost_threads, restarts = self._snapshot
        name = "chronos_worker_{}".format
        yield GaugeMetricFamily(name("healthy_processes"), "Processes that can work.", healthy)
        yield GaugeMetricFamily(name("lost_threads"), "Threads in timed-out calls.", lost_threads)
        yield CounterMetricFamily(name("restarts"), "Processes that were replaced.", restarts)
        handled = CounterMetricFamily(name("handled"), "Calls that succeeded.", labels=_LABELS)
        failed = CounterMetricFamily(name("failed"), "Other calls.", labels=(*_LABELS, "reason"))
        for labels, counts in totals.handlers.items():
            handled.add_metric(labels, counts["ok"])
            for reason in _FAILURES:
                failed.add_metric((*labels, reason), counts[reason])
        yield from (handled, failed)
        bounds = [*map(str, _BOUNDS_S), "+Inf"]
        for kind, text in _HISTOGRAMS.items():
            histogram = HistogramMetricFamily(name(f"{kind}_seconds"), text, labels=_LABELS)
            for labels, counts in totals.handlers.items():
                below = accumulate(counts[kind, index] for index in range(len(bounds)))
                histogram.add_metric(
                    labels, list(zip(bounds, below, strict=True)), counts[kind, "sum"]
                )
            yield histogram


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

    def __init__(self, host: str, port: int, snapshot: Callable[[], Snapshot]) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.snapshot = snapshot
        super().__init__((host, port), _Request)

    @override
    def verify_request(self, request: Any, client_address: Any) -> bool:
        return threading.active_count() <= _CONNECTIONS_MAX

    @override
    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError):  # A prober may hang up at any time.
            super().handle_error(request, client_address)


class _Request(BaseHTTPRequestHandler):
    server: _Server
    timeout = 5

    def do_GET(self) -> None:
        status = HTTPStatus.OK
        kind = "text/plain"
        body = b"ok\n"
        match self.path.partition("?")[0]:
            case "/metrics":
                kind = CONTENT_TYPE_LATEST
                body = generate_latest(_Metrics(self.server.snapshot()))
            case "/health":
                if not self.server.snapshot().healthy:
                    status = HTTPStatus.SERVICE_UNAVAILABLE
                    body = b"no process can take events\n"
            case _:
                status = HTTPStatus.NOT_FOUND
                body = b"this worker serves /health and /metrics\n"
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815 - the base class's convention

    @override
    def log_message(self, format: str, *args: Any) -> None:
        """Keep probes out of the log."""


@contextmanager
def serving(address: str, snapshot: Callable[[], Snapshot]) -> Iterator[None]:
    """Serve HTTP at HOST:PORT in background threads, which call `snapshot`."""
    host, _, port = address.rpartition(":")
    if not (host and port.isdecimal() and 0 < int(port) < 2**16):
        raise click.UsageError(f"--http must be HOST:PORT, such as 0.0.0.0:8080, not {address!r}")
    try:
        server = _Server(host.strip("[]"), int(port), snapshot)
    except OSError as error:
        raise Failure(f"cannot listen on {address}: {error}; choose another --http") from None
    with server:
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
