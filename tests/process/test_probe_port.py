"""The port `http_probes` serves probes and metrics, and nothing else."""

import httpx
import pytest

from tests.process.harness import free_port


@pytest.mark.long
async def test_the_port_serves_probes_but_not_the_api(start_node):
    address = f"127.0.0.1:{free_port()}"
    await start_node("--http", "127.0.0.1:0", "--http-probes", address)
    async with httpx.AsyncClient(base_url=f"http://{address}", trust_env=False) as http:
        for path in ("/health", "/ready", "/in-sync", "/metrics"):
            assert (await http.get(path)).status_code == 200
        assert (await http.get("/api/v1/topics")).status_code == 404
