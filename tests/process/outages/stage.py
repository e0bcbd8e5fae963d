"""Three nodes behind proxies, and one consumer of each kind."""

import os
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final

import trio

from chronosdb.client import Client, connect
from tests.process.cluster_nodes import FOUNDERS, Cluster, ClusterNode
from tests.process.harness import free_port
from tests.process.loopback_receiver import LoopbackReceiver
from tests.process.outages.launching import COMMANDS, PRODUCER, enqueue, program, typescript
from tests.process.outages.proxies import Proxy
from tests.process.outages.records import Job, read_starts, run_webhook_job
from tests.process.proxy_process import CableProcess
from tests.process.typescript.toolchain import build
from tests.support.pki import Pki

CONSUMERS: Final = ("python", "typescript", "celery", "django", "webhook", "kafka")
#: The consumers whose topics have their names. The frameworks create their own.
_OWN_TOPICS: Final = ("python", "typescript", "webhook", "kafka")
_HERE: Final = Path(__file__).parent
#: What a production site may choose, besides TLS, authentication and `bootstrap`.
_NODE_ADVICE: Final = ("--async-fsync",)
_TOPIC_ADVICE: Final = {"retention": "30d", "protected": "true"}


class _Nodes(Cluster):
    """A cluster whose nodes advertise proxies, and whose clocks can be disturbed."""

    def __init__(
        self, folder: Path, options: Sequence[str], pki: Pki | None, nursery: trio.Nursery
    ):
        super().__init__(folder, options, cables=CableProcess(), pki=pki)
        #: By node: the proxies of its native, HTTP and Kafka ports.
        self.proxies: dict[str, list[Proxy]] = {}
        self._nursery = nursery
        self._errors_ns = {name: [0, 0] for name in FOUNDERS}

    def addresses(self, index: int) -> list[str]:
        """Return the proxies' addresses for one of the three protocols."""
        return [proxies[index].address for proxies in self.proxies.values()]

    def disturb_clocks(self, name: str, *, ahead_s: float = 0, missed_s: float = 0) -> None:
        """Step a node's system clock, or let its time since boot miss some time."""
        errors_ns = self._errors_ns[name]
        errors_ns[0] += round(ahead_s * 1e9)
        errors_ns[1] += round(missed_s * 1e9)
        file = os.open(self._directory / f"{name}.clocks", os.O_WRONLY | os.O_CREAT)
        os.write(file, struct.pack("qqq", *errors_ns, 0))
        os.close(file)

    async def start(self, *names: str) -> None:
        for name in names:
            for proxy in self.proxies[name]:
                await proxy.start()
        await super().start(*names)

    async def kill(self, *names: str) -> None:
        """Kill nodes together with their proxies, as when their machines fail."""
        await super().kill(*names)
        for name in names:
            for proxy in self.proxies[name]:
                proxy.stop()

    def _node_options(self, node: ClusterNode) -> tuple[str, ...]:
        ports = int(node.process.address.rpartition(":")[2]), free_port(), free_port()
        native, http, kafka = self.proxies[node.name] = [Proxy(self._nursery, one) for one in ports]
        self.disturb_clocks(node.name)
        path = os.pathsep.join([str(_HERE / "clocks"), os.environ.get("PYTHONPATH", "")])
        errors = self._directory / f"{node.name}.clocks"
        node.process.wrapper = "env", f"PYTHONPATH={path}", f"CLOCK_ERRORS={errors}"
        return (
            *super()._node_options(node),
            *("--advertise", native.address),
            *("--http", f"127.0.0.1:{http.target}"),
            *("--kafka-listen", f"127.0.0.1:{kafka.target}"),
            *("--kafka-advertise", kafka.address),
        )


class Site:
    """Publishes jobs for all consumers, and reads which have started."""

    def __init__(self, folder: Path, nodes: _Nodes, db: Client, producer: trio.Process) -> None:
        self.nodes = nodes
        self.db = db
        self._folder = folder
        self._producer = producer

    async def publish(self, jobs: list[Job]) -> None:
        """Give each consumer the same jobs."""
        await enqueue(self._producer, jobs)
        for topic in _OWN_TOPICS:
            for job in jobs:
                await self.db.publish(topic, json=job, message_id=job["id"], at=job["due_ms"])

    def lost_leases(self) -> int:
        """Count how often a node has lost its lease to lead."""
        logs = (node.process.log.read_text() for node in self.nodes.nodes.values())
        return sum(log.count("has lost its lease") for log in logs)

    def open_gate(self, name: str) -> None:
        """Let the jobs with this gate end."""
        (self._folder / name).touch()

    def starts(self) -> dict[tuple[str, str], list[int]]:
        """Return the times at which each consumer has started each job."""
        found: dict[tuple[str, str], list[int]] = {}
        for start in read_starts(self._folder):
            found.setdefault((start.consumer, start.job), []).append(start.at_ms)
        return found


@asynccontextmanager
async def running_site(folder: Path, *, is_recommended: bool) -> AsyncIterator[Site]:
    """Start everything, with the defaults or with the choices of a production site."""
    await trio.Path(folder).mkdir(parents=True)
    (folder / "starts").touch()
    package = await build(folder / "built") / "src/index.js"
    pki = Pki(folder / "pki") if is_recommended else None
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        receiver = LoopbackReceiver(nursery)
        receiver.respond = lambda call: run_webhook_job(folder, call)
        await receiver.start()
        options = (*receiver.flags, *(_NODE_ADVICE if is_recommended else ()))
        nodes = _Nodes(folder, options, pki, nursery)
        stack.callback(nursery.cancel_scope.cancel)
        await stack.enter_async_context(nodes.running())
        for node in nodes.nodes.values():
            node.process.options += ("--bootstrap", "never") if is_recommended else ()
        db = await stack.enter_async_context(
            connect(",".join(nodes.addresses(0)), timeout=60, **nodes.credentials)
        )
        for topic in _OWN_TOPICS:
            await db.create_topic(topic, 3, **_TOPIC_ADVICE if is_recommended else {})
        await db.webhooks.create("webhook", "g", receiver.origin, timeout="10m")
        processes = [
            await stack.enter_async_context(program(folder, name, command, _settings(nodes)))
            for name, command in _commands(package).items()
        ]
        yield Site(folder, nodes, db, producer=processes[0])


def _commands(package: Path) -> dict[str, list[str]]:
    return {"producer": PRODUCER, "typescript": typescript("worker", package)} | COMMANDS


def _settings(nodes: _Nodes) -> dict[str, Any]:
    scheme = "https" if nodes.pki else "http"
    return {
        "servers": ",".join(nodes.addresses(0)),
        "urls": ",".join(f"{scheme}://{address}" for address in nodes.addresses(1)),
        "kafka": ",".join(nodes.addresses(2)),
        "ca": nodes.pki and nodes.pki.ca,
        "user": "admin",
        "token": nodes.pki and nodes.pki.token,
    }
