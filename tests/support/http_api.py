"""An HTTP client for in-process nodes, which calls their ASGI application in virtual time."""

from functools import partialmethod
from itertools import cycle

import httpx


class Api:
    """Sends each request to the next of the given machines, as a load balancer would."""

    def __init__(self, *machines, token=None):
        self._machines = cycle(machines)
        self._headers = {"authorization": f"Bearer {token}"} if token else {}

    async def send(self, method, path, **options):
        transport = httpx.ASGITransport(next(self._machines).node.site)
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
        items, cursor = [], ""
        while cursor is not None:
            page = await self.get(path, cursor=cursor, **query)
            items, cursor = items + page[field], page["next"]
        return items
