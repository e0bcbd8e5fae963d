"""The history of a test: one JSON line per call, result or observation.

    call         n, t_ns, wall_ms, proc, f, args        `proc` calls operation `f`
    result       n, t_ns, wall_ms, outcome, ret, error  call `n` returns or raises
    observation  t_ns, wall_ms, proc, f, seen           a delivery, fault, log record, etc.

`t_ns` comes from one monotonic clock and `wall_ms` from the wall clock. `outcome` is "ok", "fail"
(the call had no effect) or "unknown". README.md lists the contents of `args`, `ret` and `seen`. A
batch of events is one line with a column per field.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from hashlib import blake2b
from pathlib import Path
from typing import IO, Any, Final, Literal

import msgspec

from chronosdb.wire.event import Meta

Outcome = Literal["ok", "fail", "unknown"]


class Line(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A history line. A call has `args`, a result has `outcome`, an observation has `seen`."""

    #: Links a call to its result; -1 in an observation.
    n: int = -1
    t_ns: int
    wall_ms: int
    proc: str = ""
    f: str = ""
    args: dict[str, Any] | None = None
    outcome: Outcome | None = None
    ret: dict[str, Any] | None = None
    #: The code and message of the raised error, if any.
    error: str = ""
    seen: dict[str, Any] | None = None


_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(Line).decode


class Recorder:
    """A writer of history lines.

    `now_ns` is monotonic, and `wall_ms` is the real or simulated wall clock of the node's host.
    With `flush`, each line is written immediately, so the history survives if the test is killed.
    """

    def __init__(
        self,
        sink: IO[bytes],
        now_ns: Callable[[], int],
        wall_ms: Callable[[], int],
        *,
        flush: bool = False,
    ) -> None:
        self.wall_ms = wall_ms
        self.lines = 0
        self._sink = sink
        self._now_ns = now_ns
        self._flush = flush
        self._calls = 0

    def call(self, proc: str, f: str, args: dict[str, Any]) -> int:
        """Record that `proc` calls `f`. Return the call number to pass to `returned`."""
        self._calls += 1
        self._write(
            Line(
                n=self._calls,
                t_ns=self._now_ns(),
                wall_ms=self.wall_ms(),
                proc=proc,
                f=f,
                args=args,
            )
        )
        return self._calls

    def returned(
        self, n: int, outcome: Outcome, ret: dict[str, Any] | None = None, error: str = ""
    ) -> None:
        """Record the result of call `n`."""
        self._write(
            Line(
                n=n,
                t_ns=self._now_ns(),
                wall_ms=self.wall_ms(),
                outcome=outcome,
                ret=ret,
                error=error,
            )
        )

    def saw(self, f: str, seen: dict[str, Any] | None = None, proc: str = "") -> None:
        """Record an observation, such as a delivery or an injected fault."""
        self._write(
            Line(t_ns=self._now_ns(), wall_ms=self.wall_ms(), proc=proc, f=f, seen=seen or {})
        )

    def _write(self, line: Line) -> None:
        self._sink.write(_encode(line) + b"\n")
        self.lines += 1
        if self._flush:
            self._sink.flush()


@contextmanager
def recording(
    path: Path, now_ns: Callable[[], int], wall_ms: Callable[[], int], *, flush: bool = False
) -> Iterator[Recorder]:
    """Open a recorder that writes to `path`."""
    with path.open("wb") as sink:
        yield Recorder(sink, now_ns, wall_ms, flush=flush)


class BadHistory(Exception):
    """A history line cannot be parsed."""


def read_history(source: Path | Iterable[bytes]) -> Iterator[Line]:
    """Yield the lines of a history, skipping blank lines, comments and a truncated last line.

    Raises:
        BadHistory: any other line is malformed.
    """
    if isinstance(source, Path):
        with source.open("rb") as lines:
            yield from read_history(lines)
        return
    for number, raw in enumerate(source, 1):
        if raw.isspace() or raw.startswith(b"#"):
            continue
        try:
            yield _decode(raw)
        except msgspec.DecodeError as error:
            if raw.endswith(b"\n"):
                raise BadHistory(f"line {number}: {error}") from None


def content_of(key: bytes | None, meta: Meta, payload: bytes) -> str:
    """Return a hash that identifies an event's key, headers and payload in a history."""
    # A redrive adds this header to an event that is otherwise the same.
    own = sorted(item for item in meta.items() if item[0] != "chronos.original_id")
    head = repr(own).encode() if own else b""
    lengths = b"%d %d " % (len(key or b""), len(head))
    return blake2b(b"".join((lengths, key or b"", head, payload)), digest_size=8).hexdigest()
