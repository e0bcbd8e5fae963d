"""Check the possible crash states of a disk after each change to it."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Final, final

from chronosdb.testing.memory_disk import MemoryDisk
from tests.crash.images import flipped, states

#: Calls that change the possible crash states. File creation is detected separately.
_CHANGES: Final = frozenset(
    {
        "mkdir",
        "rename",
        "unlink",
        "rmdir",
        "fsync_dir",
        "pwrite",
        "allocate",
        "truncate",
        "fdatasync",
    }
)

#: Raises if the disk's contents violate a guarantee.
Check = Callable[[MemoryDisk], None]
#: A check that also takes the path and offset of a corrupted byte.
CheckFlipped = Callable[[MemoryDisk, str, int], None]


@dataclass(frozen=True, slots=True)
class Violation:
    """A crash state whose recovery failed its check."""

    number: int
    """The state's number within its script, counted from 1."""
    kind: str
    why: str


@dataclass(slots=True)
class Tally:
    """The number of crash states checked, by kind, and the violations found."""

    kinds: Counter[str] = field(default_factory=Counter)
    violations: list[Violation] = field(default_factory=list)
    #: No more states are checked after a violation with this text.
    sought: str | None = None
    is_found: bool = False

    @property
    def states(self) -> int:
        """The total number of states checked."""
        return self.kinds.total()

    def run(self, kind: str, check: Callable[[], None]) -> None:
        """Run the check of one state, and record any exception as a violation."""
        self.kinds[kind] += 1
        try:
            check()
        except Exception as error:  # noqa: BLE001 - every way to fail is a finding
            self.fail(kind, error)

    def fail(self, kind: str, error: Exception) -> None:
        """Record a violation in the latest state."""
        why = f"{type(error).__name__}: {error}"
        self.violations.append(Violation(self.states, kind, why))
        self.is_found |= self.sought is not None and self.sought in why

    def add(self, other: Tally) -> None:
        """Merge in the results of another script."""
        self.kinds += other.kinds
        self.violations += other.violations


@final
class Watch:
    """A context manager that checks a disk's crash states after every change."""

    def __init__(
        self,
        disk: MemoryDisk,
        rng: Random,
        tally: Tally,
        check: Check,
        flip: CheckFlipped | None,
        *,
        one_in: int = 1,
    ) -> None:
        """Check a random one in `one_in` states."""
        self._one_in = one_in
        self._disk = disk
        self._rng = rng
        self._tally = tally
        self._check = check
        self._flip = flip
        self._changed = False
        self._names = 0

    def __enter__(self) -> None:
        self._disk.overheard = self._on_disk_call

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._disk.overheard = lambda _call, _details: None
        if kind is None:
            self._look()

    def _look(self) -> None:
        """Check every state that a power cut now might leave."""
        if self._tally.is_found:
            return
        self._names = self._disk.pending_names
        for state in states(self._disk, self._rng):
            if self._one_in == 1 or self._rng.randrange(self._one_in) == 0:
                self._tally.run(state.kind, partial(self._check, state.disk(self._disk)))
        if self._flip is not None:
            for survivor, path, at in flipped(self._disk, self._rng):
                self._tally.run("flipped", partial(self._flip, survivor, path, at))

    def _on_disk_call(self, call: str, _details: tuple[object, ...]) -> None:
        if self._changed or self._disk.pending_names != self._names:
            self._changed = False
            self._look()
        self._changed = call in _CHANGES
