"""The benchmark environment: a scratch directory, node processes and client processes.

Each node and client has its own process. The coordinating process usually only waits,
so it does not affect the results.
"""

import shutil
import tempfile
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import anyio

from bench.errors import BenchError
from bench.host import free_ports
from bench.node_process import NodeProcess
from chronosdb.client import connect
from chronosdb.wire.errors import ChronosError

type Work[T] = Coroutine[Any, Any, T]

#: The most clients that run at once: one consumer and one publisher.
CLIENTS: Final = 2
#: Further nodes join the running cluster.
_FOUNDERS_MAX: Final = 5

#: Time limit of a client task, so that a hung client cannot hang the benchmark.
WORK_S_MAX: Final = 300.0
#: Extra time for starting the client process and reporting its timeout.
GRACE_S: Final = 20.0


class Lab:
    """A context manager that owns the scratch directory and the client process pool."""

    def __init__(self, datasets: Path | None = None) -> None:
        #: Created under TMPDIR, which should be on the disk to be measured.
        self.directory = Path(tempfile.mkdtemp(prefix="chronos-bench-"))
        #: Holds the filled data directories; one that the caller names is not removed.
        self.datasets = datasets or self.directory / "datasets"
        # Fresh interpreters: a fork would inherit the state of this process.
        self._clients = ProcessPoolExecutor(CLIENTS, mp_context=get_context("spawn"))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._clients.shutdown(cancel_futures=True)
        shutil.rmtree(self.directory, ignore_errors=True)

    @contextmanager
    def home(self) -> Iterator[Path]:
        """Create an empty directory for one node, and remove it on exit."""
        home = Path(tempfile.mkdtemp(dir=self.directory))
        try:
            yield home
        finally:
            shutil.rmtree(home)

    @contextmanager
    def node(self, *options: str) -> Iterator[NodeProcess]:
        """Start a node with no data, and kill it on exit."""
        with self.home() as home, NodeProcess(home, options) as node:
            yield node

    @contextmanager
    def cluster(self, size: int, *options: str, workers: int = 1) -> Iterator[list[NodeProcess]]:
        """Start a new cluster of `size` machines, and kill them on exit."""
        with self.home() as home, ExitStack() as stack:
            ports = [free_ports(workers)[0] for _ in range(size)]
            if workers > 1:
                options += ("--workers", str(workers), "--workers-port", "0")
            peers = [f"127.0.0.1:{port}" for port in ports]
            founders = [f"n{n}={peer}" for n, peer in enumerate(peers[:_FOUNDERS_MAX])]

            def started(n: int) -> NodeProcess:
                (home / f"n{n}").mkdir()
                way_in = "--initial-cluster" if n < len(founders) else "--join"
                member = ["--node-id", f"n{n}", "--peer-listen", peers[n], "--cluster-name", "b"]
                return NodeProcess(home / f"n{n}", [*member, way_in, ",".join(founders), *options])

            nodes = start_together(stack, started, len(founders))
            for n in range(len(founders), size):
                self.run(_admit, nodes[0].address, f"n{n}", peers[n])
                nodes.append(stack.enter_context(started(n)))
            yield nodes

    def start[**P, T](
        self, work: Callable[P, Work[T]], *args: P.args, **kwargs: P.kwargs
    ) -> Future[T]:
        """Start `work`, a module-level async function, in a client process."""
        return self._clients.submit(_run, partial(work, *args, **kwargs))

    def start_long[T](self, work: Callable[[], Work[T]], seconds: float) -> Future[T]:
        """Like `start`, for work that is meant to take `seconds`."""
        return self._clients.submit(_run, work, seconds)

    def run[**P, T](self, work: Callable[P, Work[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `work` in a client process and return its result.

        Raises:
            TimeoutError: the work blocked well beyond `WORK_S_MAX`.
        """
        return self.start(work, *args, **kwargs).result(WORK_S_MAX + GRACE_S)

    def run_here[**P, T](self, work: Callable[P, Work[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `work` in this process, so that it can inspect, kill and start nodes."""
        return _run(partial(work, *args, **kwargs))


def start_together(
    stack: ExitStack, start: Callable[[int], NodeProcess], count: int
) -> list[NodeProcess]:
    """Start a cluster's nodes concurrently, because none is ready until a majority is running."""
    with ThreadPoolExecutor(count) as starters:
        starting = [starters.submit(start, n) for n in range(count)]
        for one in wait(starting).done:
            if one.exception() is None:
                stack.enter_context(one.result())
    return [one.result() for one in starting]


async def _admit(server: str, node: str, peer_address: str) -> None:
    async with connect(server) as db:
        await db.cluster.add(node, peer_address)


def _run[T](work: Callable[[], Work[T]], extra_s: float = 0) -> T:
    """Run `work` on asyncio, the event loop that most applications use.

    Raises:
        BenchError: the client failed, or did not finish in time.
    """
    try:
        return anyio.run(_within_limit, work, extra_s, backend="asyncio")
    except (ChronosError, TimeoutError, ExceptionGroup) as error:
        cause = _leaf(error)
        if isinstance(cause, BenchError):
            raise cause from None
        if isinstance(cause, (ChronosError, TimeoutError)):
            raise BenchError(f"the client failed: {type(cause).__name__}: {cause}") from None
        raise


async def _within_limit[T](work: Callable[[], Work[T]], extra_s: float) -> T:
    with anyio.fail_after(WORK_S_MAX + extra_s):
        return await work()


def _leaf(error: Exception) -> Exception:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error
