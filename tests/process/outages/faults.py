"""The faults, and what each permits. All but the total outages hit n1, which clients try first."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final, NamedTuple

import trio

from tests.process.cluster_nodes import FOUNDERS
from tests.process.outages.stage import CONSUMERS, Site

_WORKERS: Final = ("python", "celery", "django")
#: A Kafka consumer repeats whatever it has not committed when its group is formed again.
_KAFKA: Final = {"kafka": "its group was formed again"}
_SENDER: Final = {"webhook": "the node that made the call was lost"}
#: This is permitted in any round in which a node has lost its lease, as on an overloaded machine.
AFTER_LOST_LEASE: Final = {"webhook": "the node that made the call lost its lease"}


class Fault(NamedTuple):
    """A fault, which lasts while its block runs."""

    inject: Callable[[Site], AbstractAsyncContextManager[None]]
    seconds: float
    #: The consumers that must get the events which come due meanwhile, before the fault ends.
    served: tuple[str, ...]
    #: The permitted cause of a second start, by consumer.
    repeats: dict[str, str]


def _cutting(*others: str) -> Callable[[Site], AbstractAsyncContextManager[None]]:
    @asynccontextmanager
    async def cut(site: Site) -> AsyncIterator[None]:
        cables = site.nodes.cables
        assert cables is not None
        for other in others:
            cables.cut("n1", other)
            cables.cut(other, "n1")
        yield
        cables.mend()

    return cut


def _killing(*names: str) -> Callable[[Site], AbstractAsyncContextManager[None]]:
    @asynccontextmanager
    async def kill(site: Site) -> AsyncIterator[None]:
        await site.nodes.kill(*names)
        yield
        await site.nodes.start(*names)

    return kill


@asynccontextmanager
async def _restart_proxies(site: Site) -> AsyncIterator[None]:
    proxies = [proxy for own in site.nodes.proxies.values() for proxy in own]
    for proxy in proxies:
        proxy.stop()
    yield
    for proxy in proxies:
        await proxy.start()


@asynccontextmanager
async def _pause_machine(site: Site) -> AsyncIterator[None]:
    began_s = trio.current_time()
    site.nodes["n1"].pause()
    yield
    site.nodes.disturb_clocks("n1", missed_s=trio.current_time() - began_s - 0.1)
    site.nodes["n1"].resume()


@asynccontextmanager
async def _step_clock(site: Site) -> AsyncIterator[None]:
    site.nodes.disturb_clocks("n1", ahead_s=60)
    yield
    site.nodes.disturb_clocks("n1", ahead_s=-60)


FAULTS: Final = {
    "cut-off": Fault(_cutting("n2", "n3"), 10, CONSUMERS, _KAFKA | _SENDER),
    # One node sends a webhook, and it cannot read the partitions behind the broken link.
    "broken-link": Fault(_cutting("n2"), 10, (*_WORKERS, "typescript", "kafka"), _KAFKA | _SENDER),
    "majority-down": Fault(_killing("n1", "n2"), 35, (), _KAFKA | _SENDER),
    "all-down": Fault(_killing(*FOUNDERS), 35, (), _KAFKA | _SENDER),
    "proxy-restart": Fault(_restart_proxies, 2, (), _KAFKA),
    "pause": Fault(_pause_machine, 20, CONSUMERS, _KAFKA | _SENDER),
    "clock-step": Fault(_step_clock, 10, CONSUMERS, _KAFKA | _SENDER),
}
