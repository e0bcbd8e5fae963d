"""Consumers and producers that are processes of their own: the programs in `programs/`."""

import json
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from functools import cache
from itertools import chain
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from tests.handlers.history import Call, Life
from tests.handlers.periods import overlap
from tests.handlers.producers import NotSent
from tests.support.releases import PREVIOUS, extract
from tests.tidy.repository import ROOT

_PROGRAMS = Path(__file__).with_name("programs")


@cache
def released_sources():
    """Return the PYTHONPATH of the last release. Its sources stay in `build/`, compiled."""
    home = ROOT / "build/releases" / PREVIOUS
    if not home.exists():
        home.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=home.parent) as temporary, suppress(OSError):
            extract(PREVIOUS, Path(temporary, "sources"))
            Path(temporary, "sources").rename(home)  # Another program may have been faster.
    return os.pathsep.join(map(str, home.iterdir()))


@asynccontextmanager
async def _running(stage, name, command, settings, is_released=False, **pipes):
    """Run a program in a process group of its own, and kill that group in the end."""
    paths = [str(_PROGRAMS), *([released_sources()] if is_released else [])]
    environment = os.environ | {
        "GENERATOR": json.dumps(stage.settings | settings),
        "PYTHONPATH": os.pathsep.join(paths),
    }
    with (stage.folder / f"{name}.log").open("ab") as log:
        pipes = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log} | pipes
        process = await trio.lowlevel.open_process(
            command, cwd=stage.folder, env=environment, start_new_session=True, **pipes
        )
    try:
        yield process
    finally:
        _signal(process, signal.SIGKILL)
        with trio.CancelScope(shield=True):
            await process.wait()
            for pipe in filter(None, (process.stdin, process.stdout)):
                await pipe.aclose()


def _signal(process, number):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, number)


class ChildConsumer:
    """Has the interface of `consumers.InProcess`."""

    def __init__(self, world, group, plan):
        self.life = Life(group, plan)
        self.joined = trio.Event()
        self._world = world
        self._name = f"{group.name}-{plan.kind}-{len(world.history.lives)}"
        self._log = world.stage.folder / f"{self._name}.calls"
        self._read_bytes = 0
        #: The calls that have not ended, by job name and process id.
        self._running = {}
        self._process = None
        self._scope = trio.CancelScope()
        self._stalled_until_s = 0.0

    def _command(self):
        python = sys.executable, "-m"
        return {
            "celery": [*python, "celery", "-A", "celery_site", "worker", "-n", self._name],
            "django": [sys.executable, "-c", "import django_site; django_site.work()"],
            "typescript": ["node", str(_PROGRAMS / "worker.mjs"), self._world.stage.package],
        }.get(self.life.plan.kind, [*python, "python_consumer"])

    async def run(self):
        with self._scope:
            while await self._run_once():
                self.life.joined_s = inf
                await trio.sleep(1)

    async def _run_once(self):
        """Return whether the process has found no node at its start, and is to be started again."""
        life = self.life
        began_s = trio.current_time()
        settings = {"log": str(self._log), "group": life.group.name, "mode": life.group.mode}
        settings |= {"kind": life.plan.kind, "options": life.plan.options}
        self._log.touch()
        arguments = self._world.stage, self._name, self._command(), settings, life.plan.is_released
        async with _running(*arguments) as self._process:
            while self._process.returncode is None and not life.was_killed:
                await trio.sleep(0.2)
                self._read_log()
        self._read_log()
        for call in chain(*self._running.values()):
            call.end_s = max(call.start_s, life.left_s if life.was_killed else trio.current_time())
            call.has_failed = True
        if life.left_s < inf:
            return False
        history = self._world.history
        faults = [one[1:] for one in (*history.outages, *history.restores)]
        if overlap(faults, began_s - 15, inf) and not any(
            one.life is life for one in history.calls
        ):
            return True
        life.left_s = trio.current_time()
        output = (self._world.stage.folder / f"{self._name}.log").read_text()
        self._world.report("consumers_survive", f"{self._name}: {output[-600:]}", life.plan.kind)
        await self._world.replace(self)
        return False

    def _read_log(self):
        data = self._log.read_bytes()[self._read_bytes :].rpartition(b"\n")[0]
        self._read_bytes += len(data) + bool(data)
        for what, name, pid, monotonic_s in map(str.split, data.decode().splitlines()):
            time_s = self._world.stage.clock.time_at(float(monotonic_s))
            if what == "ready":
                self.life.joined_s = time_s
                self.joined.set()
            elif what == "start":
                self._world.history.calls.append(
                    call := Call(self._world.jobs[name], self.life, time_s)
                )
                self._running.setdefault((name, pid), []).append(call)
            else:
                call = self._running[name, pid].pop(0)
                call.end_s = time_s
                call.has_failed = what == "fail"
                call.told_s = time_s if what == "stopped" else inf

    def stop(self):
        if self.life.joined_s == inf:  # It may not handle the signal yet.
            self.kill()
        else:
            self.life.left_s = min(trio.current_time(), self.life.left_s)
            self._process.terminate()

    def kill(self):
        self.life.left_s = min(trio.current_time(), self.life.left_s)
        self.life.was_killed = True
        self._signal(signal.SIGKILL)

    def stall(self, seconds):
        now_s = trio.current_time()
        self.life.stalls.append((now_s, now_s + seconds))
        self._stalled_until_s = max(self._stalled_until_s, now_s + seconds)
        self._signal(signal.SIGSTOP)
        self._world.start_soon(self._thaw, now_s + seconds)

    def discard(self):
        self.life.left_s = min(trio.current_time(), self.life.left_s)
        self._scope.cancel()

    async def _thaw(self, time_s):
        await trio.sleep_until(time_s)
        if time_s >= self._stalled_until_s:
            self._signal(signal.SIGCONT)

    def _signal(self, number):
        if self._process is not None and self._process.returncode is None:
            _signal(self._process, number)


class ChildProducer:
    """Takes one command at a time."""

    def __init__(self, process):
        self._process = process
        self._lock = trio.Lock()

    async def ask(self, *command):
        """Return a command's result, or raise NotSent."""
        async with self._lock:
            await self._process.stdin.send_all(json.dumps(command).encode() + b"\n")
            line = b""
            while not line.endswith(b"\n"):
                chunk = await self._process.stdout.receive_some()
                assert chunk, "the producer has ended; see its log"
                line += chunk
        answer = json.loads(line)
        if "error" in answer:
            raise NotSent(answer["error"])
        return answer["result"]


@asynccontextmanager
async def child_producer(stage, name):
    command = [sys.executable, "-m", "producer"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    settings = {"kind": name.split()[0]}
    async with _running(stage, name, command, settings, name == "released", **pipes) as process:
        producer = ChildProducer(process)
        await producer.ask("prepare")
        yield producer
