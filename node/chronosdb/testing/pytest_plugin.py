"""The fixtures `chronos_node` and `chronos_broker`, and the virtual clock of the latter's tests.

Every pytest run loads this plugin, so it imports the broker only when a fixture is used.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final

import pytest
import trio
from trio.testing import MockClock

if TYPE_CHECKING:
    from chronosdb.testing.broker import Broker
    from chronosdb.testing.local_node import LocalNode

FIXTURE: Final = "chronos_broker"
_PORT: Final = pytest.StashKey[int]()


def run_in_virtual_time(
    test: Callable[..., Awaitable[Any]], *, clock: trio.abc.Clock | None = None, **options: Any
) -> object:
    """Run a pytest-trio test, with an autojumping clock unless the test provides its own."""
    return trio.run(test, clock=clock or MockClock(autojump_threshold=0), **options)


def pytest_collection_modifyitems(items: Sequence[pytest.Item]) -> None:
    """Mark the tests that use `chronos_broker` as trio tests in virtual time."""
    for item in items:
        if FIXTURE in getattr(item, "fixturenames", ()):
            # Prepend: pytest-trio uses the first mark that specifies `run`.
            item.add_marker(pytest.mark.trio(run=run_in_virtual_time), append=False)


@pytest.fixture
async def chronos_broker() -> AsyncIterator[Broker]:
    """Provide a fresh, running broker in virtual time. Requires pytest-trio."""
    from chronosdb.testing.broker import Broker  # noqa: PLC0415 - see the docstring of this file

    async with Broker() as broker:
        yield broker


@pytest.fixture
def chronos_node(
    pytestconfig: pytest.Config, monkeypatch: pytest.MonkeyPatch
) -> Iterator[LocalNode]:
    """Provide a fresh, running node for any client, and name it in `CHRONOS_SERVER`.

    Each test gets the previous one's port if it is free, so that clients which outlive a test reconnect.
    """
    from chronosdb.testing.local_node import LocalNode  # noqa: PLC0415 - as above

    with ExitStack() as stack:
        try:
            node = stack.enter_context(LocalNode(pytestconfig.stash.get(_PORT, 0)))
        except OSError:
            node = stack.enter_context(LocalNode())
        pytestconfig.stash[_PORT] = int(node.address.rpartition(":")[2])
        monkeypatch.setenv("CHRONOS_SERVER", node.address)
        yield node
