"""Celery workers as processes, and the cleanup of the transport's shared clients."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from chronosdb.contrib.celery import broker
from tests.contrib.celery_app import make_app
from tests.support.waiting import blocking_until as until


def close_clients(addresses: str | None = None) -> None:
    """Close the clients that would otherwise try to reach a stopped node until exit."""
    for key in [one for one in broker._brokers if addresses in {None, one[1].addresses}]:
        broker._brokers.pop(key).close()


class Site:
    """An application in this process, and the directory that it shares with its workers."""

    def __init__(self, url: str, directory: Path, **settings: object) -> None:
        self.directory = directory
        #: Where the next processes find another version of ChronosDB, if they are to use one.
        self.sources = ""
        #: The class of the pool "custom".
        self.custom_pool = "celery_app:OwnPool"
        self.app = make_app(url, directory, **settings)
        self._settings = json.dumps({"url": url, **settings})
        (directory / "runs").touch()

    def send(self, task: str, *arguments: object, **options: object):
        return self.app.tasks[task].apply_async(arguments, **options)

    @property
    def environment(self) -> dict[str, str]:
        """The variables with which another process imports this application from `celery_app`."""
        path = filter(
            None, (str(Path(__file__).parent), self.sources, os.environ.get("PYTHONPATH"))
        )
        own = {"TEST_CELERY": self._settings, "PYTHONPATH": os.pathsep.join(path)}
        own["CELERY_CUSTOM_WORKER_POOL"] = self.custom_pool
        return os.environ | own | {"C_FORCE_ROOT": "1", "PYTHONFAULTHANDLER": "1"}

    def labels(self) -> list[str]:
        return [label for label, _ in self._runs()]

    def counts(self) -> Counter[str]:
        return Counter(self.labels())

    def times(self, label: str) -> list[float]:
        return [at for one, at in self._runs() if one == label]

    @contextmanager
    def command(self, *words: str) -> Iterator[subprocess.Popen]:
        """Run `celery`, and kill it with its children when the block ends."""
        log = self.directory / "log"
        with log.open("ab") as output:
            process = subprocess.Popen(
                [Path(sys.executable).with_name("celery"), "-A", "celery_app", *words],
                cwd=self.directory,
                env=self.environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            sys.stdout.write(log.read_text())

    @contextmanager
    def worker(self, pool: str, *options: str, name: str = "one") -> Iterator[subprocess.Popen]:
        """Run a worker, from when it is ready."""
        log = self.directory / "log"
        ready = f"{name}@test ready"
        before = log.read_text().count(ready) if log.exists() else 0
        words = "worker", "-P", pool, "-n", f"{name}@test", "-l", "INFO", *options
        with self.command(*words) as process:
            until(lambda: log.read_text().count(ready) > before or process.poll() is not None)
            assert process.poll() is None
            yield process

    def wait_for_reported_start(self) -> None:
        """Wait until a prefork worker knows that its child runs a task.

        At a shutdown, Celery forgets a task whose start the child has not reported yet. That child
        then waits 30 s for its result to be read.
        """
        until(lambda: self.app.control.inspect(limit=1, timeout=20).active()["one@test"])

    def _runs(self) -> list[list]:
        *lines, _unfinished = (self.directory / "runs").read_text().split("\n")
        return [json.loads(line) for line in lines]


def result_of(result) -> object:
    return result.get(timeout=40, interval=0.02)
