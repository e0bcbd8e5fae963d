"""Check the private trio APIs that tests/support/seeded_trio.py relies on."""

import trio

from tests.support.seeded_trio import schedule_by


def order(seed: int) -> list[int]:
    """Return the order in which trio runs thirty runnable tasks."""
    ran: list[int] = []

    async def note(number: int) -> None:
        await trio.lowlevel.checkpoint()
        ran.append(number)

    async def together() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(30):
                nursery.start_soon(note, number)

    schedule_by(seed)
    trio.run(together)
    return ran


def test_a_seed_decides_the_order_of_tasks() -> None:
    assert order(1) == order(1)
    assert order(1) != order(2)
    assert order(1) != sorted(order(1))
