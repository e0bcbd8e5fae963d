"""The brokers that the Celery scenarios run on, as real processes on loopback."""

import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol

import trio

from chronosdb.client.sync import connect
from tests.contrib.celery_support import close_clients
from tests.process.cluster_nodes import FOUNDERS, Cluster
from tests.process.harness import free_port
from tests.support.waiting import blocking_until as until

RABBITMQ: Final = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")


class Broker(Protocol):
    """One node or three, and the Celery settings that reach them."""

    url: str
    settings: dict[str, object]

    def stop(self, *, kill: bool) -> None:
        """End the node that leads the queue "celery"."""

    def start(self) -> None:
        """Start that node again."""


class Chronos:
    """ChronosDB nodes, driven from a thread of a trio test."""

    def __init__(self, nodes: Cluster) -> None:
        self.nodes = nodes
        self.url = f"chronos://{nodes.servers}"
        self.settings: dict[str, object] = {}
        #: The topic whose leader `stop` ends.
        self.topic = "celery"
        self._stopped = ""

    def stop(self, *, kill: bool) -> None:
        [self._stopped] = until(lambda: list(filter(None, self._leaders())))
        process = self.nodes[self._stopped].process
        trio.from_thread.run(process.kill if kill else process.stop)

    def start(self) -> None:
        trio.from_thread.run(self.nodes.start, self._stopped)

    def pause(self, seconds: float) -> None:
        with connect(self.nodes.servers) as db:
            db.pause_group("celery", "celery")
            time.sleep(seconds)
            db.resume_group("celery", "celery")

    def is_level(self) -> bool:
        return trio.from_thread.run(lambda: self.nodes.level("celery", lagging=True))

    def _leaders(self) -> list[str]:
        return trio.from_thread.run(self.nodes.leaders, self.topic)


async def on_chronos[T](directory: Path, count: int, scenario: Callable[[Chronos], T]) -> T:
    """Run a blocking scenario on a new cluster."""
    nodes = Cluster(directory, ("--http", "off"))
    async with nodes.running(FOUNDERS[:count]):
        try:
            return await trio.to_thread.run_sync(scenario, Chronos(nodes))
        finally:
            await trio.to_thread.run_sync(close_clients, nodes.servers)


class Rabbit:
    """RabbitMQ nodes with their own epmd. Three of them use quorum queues, led by the first."""

    def __init__(self, directory: Path, count: int) -> None:
        self._directory = directory
        self._ports = [free_port() for _ in range(count)]
        self._epmd_port = free_port()
        self._processes: dict[int, subprocess.Popen] = {}
        self.url = ";".join(f"amqp://127.0.0.1:{port}" for port in self._ports)
        self.settings: dict[str, object] = {
            "broker_transport_options": {"confirm_publish": True},
            "task_default_queue_type": "quorum" if count > 1 else "classic",
            "task_create_missing_queue_type": "quorum" if count > 1 else "classic",
        }

    @contextmanager
    def running(self) -> Iterator[Rabbit]:
        command = ["epmd", "-address", "127.0.0.1", "-port", str(self._epmd_port)]
        with subprocess.Popen(command) as epmd:
            try:
                until(lambda: listens(self._epmd_port))
                for number in range(len(self._ports)):
                    self._start(number)
                yield self
            finally:
                for number in list(self._processes):
                    self._end(number, signal.SIGKILL)
                epmd.kill()

    def environment(self, number: int = 0) -> dict[str, str]:
        """Return the variables that identify one node, also to `rabbitmqctl`."""
        return {
            "HOME": str(self._directory),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(self._epmd_port),
            "RABBITMQ_NODENAME": f"r{number}@localhost",
            "RABBITMQ_CTL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
        }

    def stop(self, *, kill: bool) -> None:
        self._end(0, signal.SIGKILL if kill else signal.SIGTERM)

    def start(self) -> None:
        self._start(0)

    def _end(self, number: int, how: signal.Signals) -> None:
        process = self._processes.pop(number)
        # The script passes SIGTERM on to its Erlang process, and waits for it.
        (os.killpg if how is signal.SIGKILL else os.kill)(process.pid, how)
        process.wait()
        until(lambda: not listens(self._ports[number]))

    def _start(self, number: int) -> None:
        (home := self._directory / f"r{number}").mkdir(parents=True, exist_ok=True)
        (home / "plugins").write_text("[].")
        (home / "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = 127.0.0.1:{self._ports[number]}\n"
            "distribution.listener.interface = 127.0.0.1\n"
            "cluster_formation.peer_discovery_backend = classic_config\n"
            "cluster_formation.classic_config.nodes.1 = r0@localhost\n"
        )
        environment = self.environment(number) | {
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_CONFIG_FILE": str(home / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(home),
            "RABBITMQ_LOG_BASE": str(home),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1 -kernel inet_dist_use_interface {127,0,0,1}",
        }
        with (home / "output").open("ab") as log:
            self._processes[number] = subprocess.Popen(
                [RABBITMQ],
                env=os.environ | environment,
                cwd=home,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        until(lambda: listens(self._ports[number]), within_s=180)


class Redis:
    """A Redis server. It saves its data only when it is stopped in an orderly way."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._port = free_port()
        self.url = f"redis://127.0.0.1:{self._port}/0"

    @contextmanager
    def running(self) -> Iterator[Redis]:
        try:
            self.start()
            yield self
        finally:
            self.stop(kill=True)

    def pause(self, seconds: float) -> None:
        """Answer no client for a while, because Redis cannot pause a queue."""
        self._call("client", "pause", str(round(1000 * seconds)))
        self._call("ping")

    def stop(self, *, kill: bool) -> None:
        if kill:
            self._process.kill()
        else:
            self._call("shutdown", "save")
        self._process.wait()

    def start(self) -> None:
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(self._port), "--save", ""]
        self._process = subprocess.Popen(command, cwd=self._directory, stdout=subprocess.DEVNULL)
        until(lambda: listens(self._port))

    def _call(self, *words: str) -> None:
        subprocess.run(["redis-cli", "-u", self.url, *words], check=True, stdout=subprocess.DEVNULL)


@contextmanager
def redis_server(directory: Path) -> Iterator[str]:
    """Run Redis, and yield its URL."""
    with Redis(directory).running() as server:
        yield server.url


def listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
        return True
    return False
