"""A worker's node, which also serves its share of the connections to the machine's HTTP port.

A relay costs as much as serving a request, so a supervisor that relayed all of them would limit
the machine to one core. It can pass each connection to a worker instead. That worker asks the
supervisor only for the pages that describe the whole machine.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import override

import trio

from chronosdb.node.api.access import Credentials
from chronosdb.node.app.node import Node, StartedNode
from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.setting_kinds import Address
from chronosdb.node.frontends.http.exchange import App, Exchange
from chronosdb.node.frontends.http.guard import Guard
from chronosdb.node.frontends.http.probes import TEXT, Endpoints, Response
from chronosdb.node.monitoring.prometheus import CONTENT_TYPE
from chronosdb.node.processes.endpoints import TIMEOUT_S, client_headers, get
from chronosdb.node.processes.link import SupervisorLink
from chronosdb.node.processes.orders import Exited, Message, Order, receive_orders
from chronosdb.node.processes.proxy import TIMELINE, WorkerProxy
from chronosdb.node.processes.ready_message import DRAINED, MAJORITY, NO_MAJORITY, ReadyMessage
from chronosdb.node.runtime.environment import Network
from chronosdb.node.runtime.life_cycle import LifeCycle
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.runtime.network.socket_passing import ConnectionReceiver
from chronosdb.wire.messages import Problem


class SupervisedNode:
    """Runs a worker, with the same `run` and `stop` as a `Node`."""

    def __init__(
        self, config: Config, link: SupervisorLink, report: Callable[[bytes], None] = lambda _: None
    ) -> None:
        """`report` sends the supervisor one of the bytes of `ready_message.py`."""
        self._config = config
        self._link = link
        self._node = Node(config, supervisor_secret=link.secret.encode())
        self._report = report
        self._findings: list[Problem] = []
        self._is_told_to_drain = False
        self._stop = trio.Event()
        self._node.checks.append(self._check)
        self._node.after_requests = self._wait_for_machine
        self._node.life.reachability.await_machine()
        self._node.life.on_majority = lambda lacks: report(NO_MAJORITY if lacks else MAJORITY)

    def stop(self) -> None:
        """Begin a graceful stop, or finish the one that the supervisor has begun."""
        self._stop.set()
        self._node.stop()

    async def run(self, task_status: trio.TaskStatus[StartedNode]) -> None:
        """Serve until stopped; see `Node.run`."""
        node = self._node
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive_orders, self._link.findings, self._follow)
            if self._link.public:
                pages = self.pages()
                assert isinstance(pages.site, Guard)
                server = node.http_server(pages, pacing=pages.site.pacing, is_shared=True)
                node.http_entrance = server
                nursery.start_soon(server.run, [ConnectionReceiver(self._link.channel)])
            await node.run(task_status)
            nursery.cancel_scope.cancel()

    def _follow(self, message: Message) -> None:
        if message is Order.REACHABLE:
            self._node.life.reachability.note_machine()
        elif message is Order.DRAIN:
            self._is_told_to_drain = True
            self._node.stop()
        elif isinstance(message, Exited):
            if (mode := self._node.mode) is not None and mode.peers is not None:
                mode.peers.note_exit(message.worker)
        else:
            self._findings = message

    async def _check(self) -> list[Problem]:
        await trio.lowlevel.checkpoint()
        return self._findings

    async def _wait_for_machine(self) -> None:
        """Go on serving the other workers, and the supervisor's relay, until they have finished."""
        if self._is_told_to_drain:
            self._report(DRAINED)
            await self._stop.wait()
        else:  # This worker stops alone.
            self._node.http.drain()
            await self._node.http.close(in_cluster=False)  # Only the other workers use this port.

    def pages(self) -> Endpoints:
        """Build the application for the connections to the machine's HTTP port."""
        tls = self._node.tls
        network = tls.network(workers=True)
        pages = _MachinePages(self._link, network, self._node.application, self._node.life)
        # What the API may serve depends on who can reach the machine's port, not the worker's own.
        exposed = replace(self._config, http=Address(*split_address(self._link.public)))
        pages.site = self._node.guarded(pages.route, exposed)
        return pages


@dataclass(frozen=True, slots=True)
class _Supervisor:
    """The supervisor, as the only destination of a `WorkerProxy`."""

    serving: ReadyMessage
    name: str = "supervisor"


class _MachinePages(Endpoints):
    def __init__(
        self, link: SupervisorLink, network: Network, application: App, life: LifeCycle
    ) -> None:
        super().__init__(life)
        self._address = link.private
        self._secret = link.secret.encode()
        self._network = network
        self._application = application
        supervisor = _Supervisor(ReadyMessage("", link.private))
        self._relay = WorkerProxy([supervisor], network, self._secret, life)

    @override
    async def respond(self, path: str, credentials: Credentials) -> Response:
        if path == "/health":
            return 200, TEXT, b"OK"
        headers = client_headers(credentials, self._secret)
        # The supervisor itself waits `TIMEOUT_S` for a worker that does not respond.
        status, body = await get(self._network, self._address, path, headers, 2 * TIMEOUT_S)
        is_metrics = path == "/metrics" and status == 200
        return status, CONTENT_TYPE if is_metrics else TEXT, body

    def route(self, exchange: Exchange) -> Awaitable[None]:
        """Serve a request to the API or the dashboard."""
        return (self._relay if exchange.path == TIMELINE else self._application)(exchange)
