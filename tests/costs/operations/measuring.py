"""Measures the rows on a site of each shape."""

import statistics
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

from bench.host import free_ports
from bench.node_process import NodeProcess
from chronosdb.node.configuration.origins import ORIGINS, SUBNETS
from chronosdb.testing import LocalNode
from tests.costs.operations.meter import Cost, Meter, http_cost
from tests.costs.operations.rows import MANY, ROWS
from tests.costs.operations.sites import SHAPES, T, hook_url, site

#: A call may have to fill a cache first. Its cost is the least of some tries.
_TRIES = 4
#: The requests of a count by key that asks only one partition.
_FILTERED_REQUESTS = 4
_NET = "127.0.0.1/32"
#: The times after which a client makes a request of its own accord, or gives one up.
_TIMERS = (
    "chronosdb.client.network.connection.QUIET_S",
    "chronosdb.client.network.connection.DEAD_S",
    "chronosdb.contrib.celery.bindings._CACHE_S",
    "chronosdb.contrib.celery.broker._ASK_S",
    "chronosdb.contrib.celery.watch._REFRESH_S",
)
_NEVER_S = 3600


@contextmanager
def _without_timers():
    """Keep the counts independent of how long the calls take."""
    with ExitStack() as stack:
        for name in _TIMERS:
            stack.enter_context(patch(name, _NEVER_S))
        yield


def names_of(shape):
    """Return the rows that are measured in a shape."""
    return [name for name in ROWS if name in MANY or SHAPES[shape].ids == 1]


def _await_key_filters(own, meter):
    """A partition builds its filter of keys in the background, after a search that found nothing."""
    deadline_s = time.monotonic() + 60
    while meter.cost(lambda: own.db.count_pending(T, key="absent")).requests > _FILTERED_REQUESTS:
        assert time.monotonic() < deadline_s, "some partitions have built no filter of their keys"


@contextmanager
def counting(shape):
    """Yield a function that returns the cost of a row. It tries no more once that is `expected`."""
    with (
        _without_timers(),
        hook_url() as hook,
        LocalNode(
            webhook_allow=ORIGINS.read(hook),
            webhook_allow_net=SUBNETS.read(_NET),
            idle_timeout_ms=_NEVER_S * 1000,
        ) as node,
        Meter(node.address) as meter,
        site(
            SHAPES[shape], measured=meter.address, direct=node.address, url=node.url, hook=hook
        ) as own,
    ):
        _await_key_filters(own, meter)

        def cost(name, expected=None):
            costs = []
            while len(costs) < _TRIES and expected not in costs:
                with own.stack:
                    call = ROWS[name](own)
                    costs.append((http_cost if name.startswith("http.") else meter.cost)(call))
            return expected if expected in costs else Cost(*map(min, zip(*costs, strict=True)))

        yield cost


@contextmanager
def timing(shape):
    """Yield a function that returns the median CPU time of a real node for a row, in seconds."""
    http = f"127.0.0.1:{free_ports(1)[0]}"
    with (
        tempfile.TemporaryDirectory() as home,
        hook_url() as hook,
        NodeProcess(
            Path(home), ["--http", http, "--webhook-allow", hook, "--webhook-allow-net", _NET]
        ) as node,
        site(
            SHAPES[shape],
            measured=node.address,
            direct=node.address,
            url=f"http://{http}",
            hook=hook,
        ) as own,
    ):
        node.wait_until_idle()

        def once(name):
            with own.stack:
                call = ROWS[name](own)
                own.admin.ping()
                before_s = node.cpu_s()
                call()
                return node.cpu_s() - before_s

        yield lambda name: statistics.median([once(name) for _ in range(_TRIES)][1:])
