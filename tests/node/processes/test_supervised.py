"""What a worker serves on the connections that its supervisor passes to it."""

import httpx

from chronosdb.node.configuration.config import Config
from chronosdb.node.processes.link import SupervisorLink
from chronosdb.node.processes.supervised import SupervisedNode
from tests.support.http_transport import MemoryTransport, server_of


async def test_the_api_is_off_if_the_machines_port_is_exposed_without_authentication():
    """The worker's own HTTP port is on loopback, where the API would be on."""
    link = SupervisorLink("secret", public="0.0.0.0:8080")
    pages = SupervisedNode(Config(insecure_i_know=True), link).pages()
    async with httpx.AsyncClient(transport=MemoryTransport(server_of(pages))) as http:
        reply = await http.get("http://localhost/api/v1/topics")
    assert reply.json()["code"] == "api_disabled"
