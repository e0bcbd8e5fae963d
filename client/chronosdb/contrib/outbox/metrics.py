"""The Prometheus metrics of a relay."""

from collections.abc import Callable, Iterator
from socketserver import BaseServer

from prometheus_client import CollectorRegistry, Metric, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from chronosdb.contrib.outbox.relay import Relay
from chronosdb.contrib.outbox.table import Backlog


def serve_metrics(
    host: str, port: int, relay: Relay, count: Callable[[], Backlog | None]
) -> BaseServer:
    """Serve the metrics from a daemon thread. Raises OSError if the address is unusable."""
    registry = CollectorRegistry()
    registry.register(_Collector(relay, count))
    server, _ = start_http_server(port, host, registry)
    return server


class _Collector:
    """Reads the table at each scrape, so that the values stay true while the relay is stuck."""

    def __init__(self, relay: Relay, count: Callable[[], Backlog | None]) -> None:
        self._relay = relay
        self._count = count

    def collect(self) -> Iterator[Metric]:
        yield CounterMetricFamily("chronos_outbox_relayed", "Rows relayed", self._relay.relayed)
        backlog = self._count()
        yield GaugeMetricFamily("chronos_outbox_up", "Whether SQL answers", backlog is not None)
        if backlog is not None:
            yield GaugeMetricFamily("chronos_outbox_waiting", "Rows to relay", backlog.waiting)
            yield GaugeMetricFamily("chronos_outbox_parked", "Refused rows", backlog.parked)
            yield GaugeMetricFamily(
                "chronos_outbox_oldest_seconds", "Age of the next row", backlog.oldest_seconds
            )
