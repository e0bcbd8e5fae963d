from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.client import Seams
from chronosdb.client.publishing.ids import IdGenerator


def maker(clock_ms: Iterator[int], fill: bytes = b"\x00") -> IdGenerator:
    return IdGenerator(Seams(now_ms=lambda: next(clock_ms), random_bytes=lambda n: fill * n))


@pytest.mark.long
@given(
    st.lists(st.tuples(st.integers(0, 2**42), st.integers(0, 50)), min_size=1, max_size=10),
    st.sampled_from([b"\x00", b"\xff"]),
)
def test_ids_strictly_increase_whatever_the_clock_does(
    draws: list[tuple[int, int]], fill: bytes
) -> None:
    """Covers repeated random values, backward clock steps and overflow of the random part."""
    ids = maker(iter([now_ms for now_ms, _ in draws]), fill)
    made = [name for _, count in draws for name in ids.take(count)]
    assert made == sorted(set(made))
    assert {len(name) for name in made} <= {32}


def test_an_id_begins_with_the_time() -> None:
    [name] = maker(iter([1_700_000_000_000]), b"\xab").take(1)
    assert name == f"{1_700_000_000_000:012x}" + "ab" * 10


def test_clients_generate_different_ids_in_the_same_millisecond() -> None:
    ids = {IdGenerator(Seams(now_ms=lambda: 5)).take(1)[0] for _ in range(100)}
    assert len(ids) == 100


def test_calls_that_overlap_get_different_ids() -> None:
    randoms = iter([9, 1, 2])
    seams = Seams(now_ms=lambda: 5, random_bytes=lambda size: next(randoms).to_bytes(size))
    ids = IdGenerator(seams)
    taken = ids.take(1)

    class Interrupted(int):
        """A count that lets another call run between the choice of an id and its storing."""

        def __radd__(self, first: int) -> int:
            if len(taken) == 1:
                taken.extend(ids.take(1))
            return first + int(self)

    taken += ids.take(Interrupted(1))
    assert len(set(taken)) == 3


def test_following_ids_rise_and_carry_the_latest_time() -> None:
    generator = IdGenerator(Seams(now_ms=iter([5, 5, 4, 6]).__next__))
    ids = [generator.following() for _ in range(4)]
    assert ids == sorted(set(ids))
    assert [int(one[:12], 16) for one in ids] == [5, 5, 5, 6]
