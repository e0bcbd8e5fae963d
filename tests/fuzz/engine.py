"""The fuzzing loop: mutate a corpus input, run it, and keep it if it adds coverage.

The loop is deterministic for a seed. It detects undocumented errors and excessive time or memory.
"""

import signal
import tracemalloc
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from traceback import extract_tb
from types import FrameType
from typing import Final

from tests.fuzz.coverage import Arcs, in_product
from tests.fuzz.mutate import Mutator
from tests.fuzz.target import Feature, Target

#: The limit per input, in CPU time so that a busy machine causes no findings.
TIME_S: Final = 5.0
#: The memory in bytes that any input may use.
MEMORY_FLOOR: Final = 512 * 1024
#: Measuring memory doubles the run time, so check every Nth input and each kept one.
_MEMORY_EVERY: Final = 64
#: A repaired input may exceed the target's `largest` by this factor.
INPUT_FACTOR: Final = 2
#: Half of all mutations start from one of this many newest inputs.
_RECENT_INPUTS: Final = 32


class Hang(BaseException):
    """An input took too long. This is a BaseException so that targets cannot catch it."""


class MemoryLimitExceeded(Exception):
    """An input used too much memory for its size."""


@dataclass(frozen=True, slots=True)
class Finding:
    """An input that made a target fail, and the error."""

    target: str
    data: bytes
    error: BaseException

    @property
    def kind(self) -> str:
        """The exception type and location, which are used to group findings by bug."""
        frames = [(f.filename, f.lineno) for f in extract_tb(self.error.__traceback__)]
        ours = [frame for frame in frames if "/chronosdb/" in frame[0]] or frames[-1:]
        path, line = ours[-1]
        return f"{type(self.error).__name__} at {'/'.join(path.split('/')[-3:])}:{line}"


class Fuzzer:
    """A coverage-guided fuzzer for one target."""

    def __init__(
        self,
        target: Target,
        seed: int,
        corpus: Iterable[bytes] = (),
        is_ours: Callable[[str], bool] = in_product,
    ) -> None:
        self.target = target
        self.executions = 0
        #: The inputs that added coverage, oldest first.
        self.corpus: list[bytes] = []
        #: The first finding of each kind.
        self.findings: dict[str, Finding] = {}
        self._ways: set[int | Feature] = set()
        self._arcs = Arcs(is_ours)
        self._random = Random(f"{target.name}/{seed}")
        self._mutator = Mutator(self._random, target.words, target.largest)
        #: Seed and corpus inputs, which run first and unmodified.
        self._given = [*target.seeds(), *corpus]

    @property
    def ways(self) -> int:
        """The number of distinct arcs and features seen."""
        return len(self._ways)

    def next_input(self) -> bytes:
        """Return the next seed input, or else a mutation of a corpus input."""
        if self._given:
            return self._given.pop(0)
        data = self._mutator.mutated(self._picked(), self._random.choice(self.corpus or [b""]))
        if self._random.random() < 0.25:
            return data
        repairs = self.target.fix_up(data, self._random)
        return repairs if len(repairs) <= INPUT_FACTOR * self.target.largest else data

    def try_input(self, data: bytes) -> bool:
        """Run an input. Keep it and return True if it added coverage."""
        self.executions += 1
        try:
            new = self._ways_of(data) - self._ways
            if new or self.executions % _MEMORY_EVERY == 0:
                check_memory(self.target, data)
        except (Hang, Exception) as error:  # noqa: BLE001 - any error is a finding
            finding = Finding(self.target.name, data, error)
            self.findings.setdefault(finding.kind, finding)
            return False
        if new:
            self._ways |= new
            self.corpus.append(data)
        return bool(new)

    def _ways_of(self, data: bytes) -> set[int | Feature]:
        with time_limit(), self._arcs:
            feature = self.target.run(data)
        return {*self._arcs.found, feature}

    def _picked(self) -> bytes:
        if not self.corpus:
            return b""
        some = self.corpus[-_RECENT_INPUTS:] if self._random.random() < 0.5 else self.corpus
        return self._random.choice(some)


def replay(target: Target, data: bytes) -> None:
    """Run one input with the time and memory limits, and raise any failure."""
    with time_limit():
        target.run(data)
    check_memory(target, data)


def smallest(target: Target, corpus: Iterable[bytes]) -> list[bytes]:
    """Return a subset of `corpus` with the same coverage, preferring short inputs."""
    judge = Fuzzer(target, 0)
    kept = []
    for data in sorted(corpus, key=len):
        new = judge._ways_of(data) - judge._ways
        if new:
            judge._ways |= new
            kept.append(data)
    return kept


def check_memory(target: Target, data: bytes) -> None:
    """Raise if an input uses more than MEMORY_FLOOR plus `memory_factor` times its size."""
    tracemalloc.start()
    try:
        target.run(data)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    allowed = MEMORY_FLOOR + target.memory_factor * len(data)
    if peak > allowed:
        raise MemoryLimitExceeded(
            f"{peak:,} bytes of memory for {len(data):,} of input; {allowed:,} are allowed"
        )


@contextmanager
def time_limit() -> Iterator[None]:
    """Raise Hang if the block uses more than TIME_S of CPU time."""
    before = signal.signal(signal.SIGPROF, _hang)
    signal.setitimer(signal.ITIMER_PROF, TIME_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


def _hang(_number: int, _frame: FrameType | None) -> None:
    raise Hang(f"more than {TIME_S:g} s of processor time")
