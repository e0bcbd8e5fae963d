"""An HTTP client for in-process nodes, which connects to them in memory and in virtual time."""

from contextlib import asynccontextmanager
from functools import partialmethod
from itertools import cycle

import httpx
import pytest

from tests.support.http_transport import MemoryTransport
from tests.support.in_cluster import cluster
from tests.support.in_process import broker


class Api:
    """Sends each request to the next of the given machines, as a load balancer would."""

    def __init__(self, *machines, token=None, prefer=None):
        self._machines = cycle(machines)
        self._headers = {"authorization": f"Bearer {token}"} if token else {}
        if prefer:
            self._headers["prefer"] = prefer

    async def send(self, method, path, **options):
        transport = MemoryTransport(next(self._machines).node.http)
        async with httpx.AsyncClient(
            transport=transport, base_url="http://localhost/api/v1", headers=self._headers
        ) as client:
            return await client.request(method, path, **options)

    async def call(self, method, path, status=200, /, **fields):
        """Send fields as the query or body, check the status, and return the decoded response."""
        place = "params" if method in {"GET", "DELETE"} else "json"
        response = await self.send(method, path, **{place: fields or None})
        assert response.status_code == status, response.text
        return response.json() if response.content else None

    get = partialmethod(call, "GET")
    put = partialmethod(call, "PUT")
    post = partialmethod(call, "POST")
    patch = partialmethod(call, "PATCH")
    delete = partialmethod(call, "DELETE")

    async def pages(self, path, field="events", **query):
        """Return the items of all pages of a listing."""
        items = []
        cursor = ""
        while cursor is not None:
            page = await self.get(path, cursor=cursor, **query)
            items = items + page[field]
            cursor = page["next"]
        return items


@asynccontextmanager
async def standalone_api(clock, **settings):
    """Run one node with a topic "t" of three partitions; yield an `Api` and the node."""
    async with broker(clock) as node:
        await Api(node).put("/topics/t", partitions=3, settings=settings)
        yield Api(node), node


@asynccontextmanager
async def cluster_api(clock, **settings):
    """Run three nodes with a topic "t" that has several leaders; yield an `Api` and the cluster."""
    async with cluster(clock) as nodes:
        api = Api(*nodes.running)
        await api.put("/topics/t", partitions=3, settings=settings)
        assert len(set((await nodes.wait_for_leaders()).leaders)) > 1
        yield api, nodes


everywhere = pytest.mark.parametrize("start", [standalone_api, cluster_api])


async def publish(api, count, **fields):
    """Publish the events "e0", "e1" and so on to topic "t". A field may be a function of n."""
    events = [
        {"message_id": f"e{n}", "payload": "x"}
        | {name: value(n) if callable(value) else value for name, value in fields.items()}
        for n in range(count)
    ]
    return (await api.post("/topics/t/batch", events=events))["results"]


def ids(events):
    return [event["message_id"] for event in events]
