"""The fuzzer finds deliberately planted bugs."""

from collections.abc import Sequence
from struct import pack
from typing import Any

import pytest

from chronosdb.wal import codec, segment_reader
from chronosdb.wal.crc import crc32c
from chronosdb.wal.record import Record
from chronosdb.wire import EventBatch
from chronosdb.wire.errors import ProtocolError
from chronosdb.wire.frames import FrameDecoder
from tests.fuzz.engine import Fuzzer, Hang, replay
from tests.fuzz.target import Target
from tests.fuzz.targets import TARGETS


def runs_until_found(fuzzer: Fuzzer, runs_max: int) -> int | None:
    """Return the number of runs until the first finding, or None if there is no finding."""
    while not fuzzer.findings and fuzzer.executions < runs_max:
        fuzzer.try_input(fuzzer.next_input())
    return fuzzer.executions if fuzzer.findings else None


def guarded(data: bytes) -> None:
    """Fail on a three-byte prefix, comparing each byte in a separate branch."""
    if data[:1] != b"C":
        return
    if data[1:2] != b"H":
        return
    if data[2:3] == b"R":
        raise KeyError("here it is")


GUARDED = Target("guarded", guarded, lambda: [b"...."], largest=64)


@pytest.mark.soak
def test_coverage_guidance_finds_a_bug_that_random_inputs_miss() -> None:
    """Keeping inputs that reach new branches reveals the prefix one byte at a time."""
    assert runs_until_found(
        Fuzzer(GUARDED, 1, is_ours=lambda path: path.endswith(__file__)), 30_000
    )
    assert runs_until_found(Fuzzer(GUARDED, 1, is_ours=lambda _: False), 30_000) is None


def reserving(self: FrameDecoder, length: int) -> ProtocolError:
    """Bug: allocate the announced frame length before rejecting it."""
    bytearray(min(length, 1 << 22))
    return LENGTH_ERROR(self, length)


def trusting(header: bytes, body: bytes, lsn: int) -> Record:
    """Bug: accept any checksum."""
    return DECODE(pack("<I", crc32c(body, crc32c(header[4:]))) + header[4:], body, lsn)


def forgetful(self: FrameDecoder) -> bytes | None:
    """Bug: discard the bytes that follow a frame."""
    body = NEXT_FRAME(self)
    if body is not None:
        self._buffer.clear()
    return body


def unordered(self: EventBatch, indices: Sequence[int]) -> EventBatch:
    """Bug: return events in batch order instead of the requested order."""
    return SELECT(self, sorted(indices))


LENGTH_ERROR = FrameDecoder._length_error
NEXT_FRAME = FrameDecoder.next_frame
DECODE = codec.decode
SELECT = EventBatch.select


@pytest.mark.parametrize(
    ("name", "place", "attribute", "bug"),
    [
        ("frames", FrameDecoder, "_length_error", reserving),
        ("session", FrameDecoder, "next_frame", forgetful),
        ("batch", EventBatch, "select", unordered),
        ("log", segment_reader, "decode", trusting),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_planted_bug_is_found_within_a_thousand_runs(
    monkeypatch: pytest.MonkeyPatch, name: str, place: Any, attribute: str, bug: Any
) -> None:
    monkeypatch.setattr(place, attribute, bug)
    assert runs_until_found(Fuzzer(TARGETS[name], seed=1), 1000)


def test_a_campaign_is_reproducible_from_its_seed() -> None:
    first, second = (Fuzzer(TARGETS["tokens"], seed=7) for _ in range(2))
    for _ in range(200):
        data = first.next_input()
        assert data == second.next_input()
        assert first.try_input(data) == second.try_input(data)


def test_an_infinite_loop_is_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.fuzz.engine.TIME_S", 0.05)

    def endless(_: bytes) -> None:
        while True:
            pass

    with pytest.raises(Hang):
        replay(Target("endless", endless, list), b"")
