"""The supervisor's HTTP endpoints, which aggregate those of its workers."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, override

import trio

from chronosdb.node.api.access import Credentials
from chronosdb.node.frontends.http import forwarded
from chronosdb.node.frontends.http.counts import RequestCounts
from chronosdb.node.frontends.http.probes import TEXT, Endpoints, Response
from chronosdb.node.health.overload import admission_metrics
from chronosdb.node.health.report import known_problem_metric
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.monitoring.prometheus import CONTENT_TYPE, metrics_page
from chronosdb.node.processes.exposition import merged
from chronosdb.node.processes.process import WorkerProcess
from chronosdb.node.runtime.environment import Network
from chronosdb.node.runtime.life_cycle import LifeCycle
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.runtime.scheduling.admission import Admission
from chronosdb.wire.problems import ProblemKind

TIMEOUT_S: Final = 5.0
_PAGE_BYTES_MAX: Final = 64 * 1024 * 1024
_CHUNK_BYTES: Final = 65_536


class WorkerEndpoints(Endpoints):
    """Serves `/health` locally, and combines the workers' `/ready` and `/metrics` responses."""

    def __init__(
        self, workers: Sequence[WorkerProcess], network: Network, secret: bytes, life: LifeCycle
    ) -> None:
        super().__init__(life)
        self._workers = workers
        self._network = network
        self._secret = secret
        #: The requests that the supervisor has answered itself.
        self.requests = RequestCounts()
        self.admission = Admission()

    @override
    async def respond(self, path: str, credentials: Credentials) -> Response:
        match path:
            case "/health":
                return 200, TEXT, b"OK"
            case "/ready" | "/in-sync":
                return await self._ready(path)
            case "/metrics":
                return await self._metrics(credentials)
            case _:
                return self.unknown

    async def _ready(self, path: str) -> Response:
        responses = await self._get_all(path)
        not_ready = [
            f"{name}: {body.decode(errors='replace')}\n"
            for name, (status, body) in responses.items()
            if status != 200
        ]
        # A starting supervisor may still add workers.
        if not (not_ready or self.life.is_ready):
            return self.not_ready()
        return (503, TEXT, "".join(not_ready).encode()) if not_ready else (200, TEXT, b"READY")

    async def _metrics(self, client: Credentials) -> Response:
        headers = client_headers(client, self._secret)
        responses = await self._get_all("/metrics", headers)  # Each worker checks the credentials.
        for status, body in responses.values():
            if status in {401, 429}:
                return status, TEXT, body
        pages = {name: body.decode() for name, (status, body) in responses.items() if status == 200}
        pages |= _pages_of_silent([name for name in responses if name not in pages], not pages)
        as_entrance = [self.requests.metric(), *admission_metrics(self.admission)]
        pages["supervisor"] = metrics_page(as_entrance).decode()
        up = [((w.name,), float(w.serving is not None)) for w in self._workers]
        restarts = [((w.name,), float(w.restarts)) for w in self._workers]
        own = [
            Metric("worker_up", "1 while the worker is serving.", ["worker"], up),
            Metric(
                "worker_restarts",
                "Number of times the worker exited or hung and was restarted.",
                ["worker"],
                restarts,
                counts=True,
            ),
        ]
        return 200, CONTENT_TYPE, metrics_page(own) + merged(pages).encode()

    async def _get_all(self, path: str, headers: bytes = b"") -> dict[str, tuple[int, bytes]]:
        """GET `path` from every worker; return the status and body by worker name."""
        responses: dict[str, tuple[int, bytes]] = {w.name: (503, b"DOWN") for w in self._workers}

        async def collect(worker: WorkerProcess) -> None:
            if worker.serving is not None and worker.serving.http is not None:
                responses[worker.name] = await get(
                    self._network, worker.serving.http, path, headers
                )

        async with trio.open_nursery() as nursery:
            for worker in self._workers:
                nursery.start_soon(collect, worker)
        return responses


def _pages_of_silent(workers: Sequence[str], is_machine_down: bool) -> dict[str, str]:
    """Return the problems to report in place of the workers that gave no metrics.

    Without them, the page of a machine that serves nothing would look healthy. Rules take the
    average of `no_leader`, so a machine that is down reports it once, as one node would.
    """
    down = [ProblemKind.NODE_DOWN]
    kinds = dict.fromkeys(workers, down)
    if is_machine_down and workers:
        kinds[workers[0]] = [*down, ProblemKind.NO_LEADER]
    return {
        name: metrics_page([known_problem_metric(some)]).decode() for name, some in kinds.items()
    }


def client_headers(client: Credentials, secret: bytes) -> bytes:
    """Return the header lines with which another process of this machine checks a client."""
    claim = forwarded.describe_client(client.address, client.certificate_name, secret)
    headers = forwarded.HEADER + b": " + claim + b"\r\n"
    if client.token:
        headers += f"Authorization: Bearer {client.token}\r\n".encode()
    return headers


async def get(
    network: Network, address: str, path: str, headers: bytes, timeout_s: float = TIMEOUT_S
) -> tuple[int, bytes]:
    """Return the status and body of a page, or status 503 if it cannot be fetched in time."""
    with trio.move_on_after(timeout_s), suppress(OSError, trio.BrokenResourceError, ValueError):
        return await fetch(network, address, path, headers)
    return 503, b"NO ANSWER"


async def fetch(
    network: Network, address: str, path: str, headers: bytes = b""
) -> tuple[int, bytes]:
    """Send an HTTP/1.0 GET, read until the connection closes, and return status and body.

    Raises:
        OSError, trio.BrokenResourceError: the connection failed.
        ValueError: the response is malformed or too long.
    """
    request = f"GET {path} HTTP/1.0\r\nHost: {address}\r\n".encode() + headers + b"\r\n"
    async with await network.open_stream(*split_address(address)) as stream:
        await stream.send_all(request)
        response = bytearray()
        while chunk := await stream.receive_some(_CHUNK_BYTES):
            response += chunk
            if len(response) > _PAGE_BYTES_MAX:
                raise ValueError(
                    f"the response from {address}{path} is longer than {_PAGE_BYTES_MAX} bytes"
                )
    head, end, body = bytes(response).partition(b"\r\n\r\n")
    words = head.split(maxsplit=2)
    if not end or len(words) < 2:
        raise ValueError(f"{address}{path} did not return an HTTP response")
    return int(words[1]), body
