"""Real machines on loopback, in real time. A seed fixes the program, but not its timing."""

import os
import shutil
import signal
import socket
import struct
import time
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path

import httpx
import trio

from bench.host import free_ports
from chronosdb.client import Seams
from tests.handlers.producers import IN_CHILDREN
from tests.handlers.stages.children import ChildConsumer, child_producer, released_sources
from tests.process.harness import NodeDied, chronos, free_port
from tests.process.machine_cluster import Machine
from tests.process.typescript.toolchain import build
from tests.support.reasons import note_clock_error
from tests.support.searching import searchable
from tests.tidy.repository import ROOT

#: Clients that are far away connect to this loopback address, where a proxy delays their traffic.
_FAR = "127.0.0.2"
#: A machine without a majority never gets ready, so nobody waits longer for it.
_READY_S = 20
_FAULTS = ROOT / "tests/process/outages/clocks"


class Stopwatch(trio.abc.Clock):
    """Real time, in seconds from its creation."""

    def __init__(self):
        self.start_ms = time.time() * 1000
        self._start_s = time.monotonic()

    def time_at(self, monotonic_s):
        return monotonic_s - self._start_s

    def start_clock(self):
        pass

    def current_time(self):
        return self.time_at(time.monotonic())

    def deadline_to_sleep_time(self, deadline):
        return deadline - self.current_time()


class RealMachine:
    """A `chronos-node`, which is started again if it ends by itself, as under systemd."""

    def __init__(self, stage, name):
        self.name = name
        self.workers = 1
        #: The most workers that it has served with.
        self._most_workers = 1
        self.is_released = False
        kafka_port = free_ports(4)[0]
        self.kafka = "127.0.0.1", kafka_port
        self.process = Machine(stage.folder, name, kafka_listen=f"127.0.0.1:{kafka_port}")
        self.process.settings |= {"erasure_delay": "2s", "webhook_allow_net": "127.0.0.1"}
        self.process.settings["webhook_allow"] = stage.endpoint
        self.peer_address = self.process.peer_address
        self._port = self.process.settings["workers_port"]
        self.address = stage.expose(self._port + 1)
        self.url = f"http://{stage.expose(self._port)}"
        if stage.adds_latency:
            self.process.settings["advertise"] = self.address
            for number in (2, 3, 4):
                stage.expose(self._port + number)
        self._stage = stage
        self._keeper = trio.CancelScope()
        self._errors = stage.folder / f"{name}.errors"
        self._error_s = 0
        self._aside = stage.folder / f"{name}.aside"
        self._disturb()

    async def start(self):
        await self.kill()
        if self._aside.exists():
            self.process.data_dir.unlink()
            self._aside.rename(self.process.data_dir)
        path = os.pathsep.join([str(_FAULTS), *([released_sources()] if self.is_released else [])])
        self.process.wrapper = "env", f"PYTHONPATH={path}", f"CLOCK_ERRORS={self._errors}"
        self.process.settings["workers"] = self.workers
        await self.process.launch()
        problem = None
        with trio.move_on_after(_READY_S):
            try:
                await self.process.serving()
                self._most_workers = max(self._most_workers, self.workers)
            except NodeDied as error:
                problem = str(error)[-500:]
        self._keeper = trio.CancelScope()
        self._stage.nursery.start_soon(self._keep, self._keeper, bool(problem))
        return problem

    async def _keep(self, scope, is_reported):
        with scope:
            while True:
                await trio.sleep(1)
                if not self.process.running:
                    if not is_reported:
                        text = f"{self.name}: {self.process.log_text()[-500:]}"
                        self._stage.report("machines_survive", text)
                    is_reported = True
                    await self.process.kill()
                    with trio.CancelScope(shield=True):
                        await self.process.launch()

    async def stop(self):
        self._keeper.cancel()
        if self.process.running:
            await self.process.stop(timeout_s=90)

    async def kill(self, how=""):
        """End all processes. If the "volume" is lost, a supervisor stays, and its workers fail."""
        self._keeper.cancel()
        pids = self._pids()
        if how == "volume":
            self.process.data_dir.rename(self._aside)
            self.process.data_dir.touch()
        is_supervised = how == "volume" and len(pids) > 1
        self._signal(signal.SIGKILL, pids[1:] if is_supervised else pids)
        if not is_supervised:
            await self.process.kill()
            await self.process.gone()

    def _pids(self):
        """Return the id of the main process, and then those of its workers."""
        if not self.process.running:
            return []
        pid = self.process.pid
        with suppress(OSError), open(f"/proc/{pid}/task/{pid}/children") as children:  # noqa: PTH123
            return [pid, *map(int, children.read().split())]
        return [pid]

    def _signal(self, number, pids):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    @contextmanager
    def frozen(self):
        self._signal(signal.SIGSTOP, pids := self._pids())
        try:
            yield
        finally:
            self._signal(signal.SIGCONT, pids)

    @contextmanager
    def hung_disk(self, _seconds):
        self._disturb(is_hung=True)
        yield
        self._disturb()

    def step_clock(self, seconds):
        self._error_s += seconds
        self._disturb()
        note_clock_error(self._stage.folder / f"{self.name}.log", self._error_s)

    def _disturb(self, *, is_hung=False):
        file = os.open(self._errors, os.O_WRONLY | os.O_CREAT)
        os.write(file, struct.pack("qqq", self._error_s * 10**9, 0, is_hung))
        os.close(file)

    @contextmanager
    def busy_port(self):
        """Take the port of a worker that would be added, but not of one that is restarting."""
        workers = max(self._most_workers, len(self._pids()) - 1)
        with ExitStack() as stack:
            with suppress(OSError):  # The worker has just taken it.
                stack.enter_context(socket.create_server(("127.0.0.1", self._port + workers + 1)))
            yield

    def copies(self, job):
        """List the machine's files that hold a job's payload, whether or not they are synced."""
        paths = []
        home = self._aside if self._aside.exists() else self.process.data_dir
        for parent, folders, names in os.walk(home):
            # A record can move from the journal to its log during the search, but never back.
            folders.sort(key=lambda folder: folder != "journal")
            for name in names:
                with suppress(OSError):  # The node has deleted it meanwhile.
                    if job.token.encode() in searchable(Path(parent, name).read_bytes()):
                        paths.append(f"{parent}/{name}")
        return paths

    async def post(self, path, fields):
        try:
            return await self._stage.http.post(f"{self.url}/api/v1{path}", json=fields)
        except httpx.TransportError as error:
            raise OSError(repr(error)) from error

    async def scrape(self):
        with suppress(httpx.HTTPError):
            response = await self._stage.http.get(f"{self.url}/metrics", timeout=10)
            return response.raise_for_status().text
        return None


class Processes:
    """What every stage with real processes has: a folder, a clock, and programs as children."""

    child = ChildConsumer

    def __init__(self, program, folder, nursery, stack):
        self.machines = []
        self.folder = folder
        self.nursery = nursery
        self.clock = trio.lowlevel.current_clock()
        self.adds_latency = bool(program.latency_s)
        self.report = None
        #: The path of the built TypeScript client.
        self.package = ""
        self._program = program
        self._stack = stack
        self._producers = {}

    def ms_at(self, time_s):
        return int(self.clock.start_ms + time_s * 1000) + 1

    def notice_threads(self):
        """Real time needs no help with that."""

    def expose(self, port):
        """Return the address at which clients reach a port."""
        if not self.adds_latency:
            return f"127.0.0.1:{port}"
        forward = partial(_forward, port, self._program.latency_s / 2)
        self.nursery.start_soon(partial(trio.serve_tcp, forward, port, host=_FAR))
        return f"{_FAR}:{port}"

    async def start_producers(self):
        program = self._program
        used = {step[1] for step in program.steps if step[1:2] and step[1] in IN_CHILDREN}
        used |= {f"celery {step[0]}" for step in program.steps if step[0] in {"revoke", "ping"}}
        for name in sorted(used):
            producer = child_producer(self, name)
            self._producers[name] = await self._stack.enter_async_context(producer)

    def producer(self, name):
        return self._producers[name]


async def _forward(port, delay_s, near):
    async def carry(source, sink):
        sender, in_transit = trio.open_memory_channel(inf)
        both.start_soon(deliver, in_transit, sink)
        with sender, suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in source:
                sender.send_nowait((trio.current_time() + delay_s, data))

    async def deliver(in_transit, sink):
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for arrival_s, data in in_transit:
                await trio.sleep_until(arrival_s)
                await sink.send_all(data)
        both.cancel_scope.cancel()

    with suppress(OSError):
        async with (
            await trio.open_tcp_stream("127.0.0.1", port) as far,
            trio.open_nursery() as both,
        ):
            both.start_soon(carry, near, far)
            both.start_soon(carry, far, near)


class RealStage(Processes):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._endpoint_port = free_port()
        self.endpoint = f"http://127.0.0.1:{self._endpoint_port}"
        self.every_machine = []
        self.http = None
        self._founders = [
            RealMachine(self, f"m{n + 1}") for n in range(len(self._program.machines))
        ]
        self._added = 0

    @property
    def addresses(self):
        return ",".join(one.address for one in self.machines)

    @property
    def settings(self):
        """What the children need to know."""
        program = self._program
        return {
            "servers": self.addresses,
            "broker": f"chronos://{self.addresses}/",
            "urls": ",".join(one.url for one in self.machines),
            "kafka": ",".join(
                f"{host}:{port}" for host, port in (one.kafka for one in self.machines)
            ),
            "topic": program.topic,
            "partitions": program.partitions,
            "fair": program.groups[0].mode == "fair",
        }

    def seams(self, **more):
        return Seams(**more)

    async def dial(self, host, port):
        return await trio.open_tcp_stream(host, port)

    async def serve_endpoint(self, serve):
        await trio.serve_tcp(serve, self._endpoint_port, host="127.0.0.1")

    def can_count_disks(self, history):
        """A search takes longer than the last replica does, unless a machine is out."""
        return any(end_s == inf for *_, end_s in history.outages)

    def plan_machine(self, status):
        self._added += 1
        machine = RealMachine(self, f"m{len(self._founders) + self._added}")
        known = ",".join(f"{one.name}={one.peer_address}" for one in status.nodes)
        membership = {"node_id": machine.name, "cluster_name": status.cluster_id, "join": known}
        machine.process.settings |= membership
        self.every_machine.append(machine)
        return machine

    async def found(self, backup=None, *, is_paused=False):
        program = self._program
        self.machines = list(self._founders)
        self.every_machine = list(self._founders)
        founders = ",".join(f"{one.name}={one.peer_address}" for one in self.machines)
        for machine in self.machines if program.is_cluster else ():
            machine.process.settings |= {"node_id": machine.name, "initial_cluster": founders}
        if program.is_upgrading and not backup:
            await self._run_former_version()
        for machine, workers in zip(self.machines, program.machines, strict=True):
            machine.workers = machine.process.settings["workers"] = workers
            if backup:
                await self._restore(machine, backup, is_paused)
        await self._on_all(self._start)

    async def _run_former_version(self):
        for machine in self.machines:
            machine.is_released = True
        await self._on_all(self._start)
        await self._on_all(RealMachine.stop)
        for machine in self.machines:
            machine.is_released = False

    async def _restore(self, machine, backup, is_paused):
        disk = backup.vault.disk
        for path in disk.files():
            (file := self.folder / path.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(disk.read_file(path))
        process = machine.process
        words = [
            str(self.folder / "backup"),
            f"--backup={backup.number}",
            *["--paused"] * is_paused,
        ]
        words += [f"--data-dir={process.data_dir}", f"--listen={process.address}", *process.flags]
        done = await chronos("backup", "restore", *words)
        assert done.code == 0, done.err

    async def _start(self, machine):
        if problem := await machine.start():
            self.report("machines_start", f"{machine.name}: {problem}")

    async def wipe(self):
        await self._on_all(RealMachine.kill, self.every_machine)
        for machine in self.every_machine:
            shutil.rmtree(machine.process.data_dir, ignore_errors=True)

    async def _on_all(self, method, machines=None):
        async with trio.open_nursery() as nursery:
            for machine in machines or self.machines:
                nursery.start_soon(method, machine)


@asynccontextmanager
async def real_stage(program, folder):
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        stack.callback(nursery.cancel_scope.cancel)
        stage = RealStage(program, folder, nursery, stack)
        client = httpx.AsyncClient(timeout=None, trust_env=False, verify=False)
        stage.http = await stack.enter_async_context(client)
        if any(plan.kind == "typescript" for _, plan in program.places):
            stage.package = str(await build(folder / "built") / "src/index.js")
        try:
            yield stage
        finally:
            with trio.CancelScope(shield=True):
                for machine in stage.every_machine:
                    await machine.kill()
