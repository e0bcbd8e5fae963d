"""The metric of the requests to the API and the dashboard."""

from collections import defaultdict
from typing import Final

from chronosdb.node.frontends.http.endpoint import METHODS
from chronosdb.node.frontends.http.exchange import Exchange
from chronosdb.node.monitoring.metric import Metric

_TEXT: Final = "Requests to the HTTP API and the dashboard, by route template and status class."


class RequestCounts:
    """Counts one process's requests. No label holds text that a client has chosen."""

    def __init__(self) -> None:
        self._counts = defaultdict[tuple[str, str, int], int](int)

    def add(self, exchange: Exchange) -> None:
        """Count a request that has ended, unless another process has served it."""
        if exchange.route is not None:
            method = exchange.method if exchange.method in METHODS else "other"
            self._counts[method, exchange.route, exchange.status // 100] += 1

    def add_unserved(self, route: str, *, is_abandoned: bool) -> None:
        """Count a publish that was refused or abandoned before it became an exchange."""
        self._counts["POST", route, 0 if is_abandoned else 5] += 1

    def metric(self) -> Metric:
        """Return the counts."""
        samples = [
            ((method, route, f"{digit}xx" if digit else "abandoned"), float(count))
            for (method, route, digit), count in sorted(self._counts.items())
        ]
        return Metric("http_requests", _TEXT, ["method", "route", "status"], samples, counts=True)
