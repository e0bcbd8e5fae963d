"""The fixtures `chronos_node` and `chronos_broker`, and the virtual clock of the latter's tests.

Every pytest run loads this plugin, so it imports the broker only when a fixture is used.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final

import pytest
import trio
from trio.testing import MockClock

if TYPE_CHECKING:
    from chronosdb.testing.broker import Broker
    from chronosdb.testing.local_node import LocalNode

FIXTURE: Final = "chronos_broker"
MARKER: Final = "chronos_raise_errors"
_PORT: Final = pytest.StashKey[int]()
_STACK: Final = pytest.StashKey[ExitStack]()
_ERRORS: Final = pytest.StashKey[list[Exception]]()


def run_in_virtual_time(
    test: Callable[..., Awaitable[Any]], *, clock: trio.abc.Clock | None = None, **options: Any
) -> object:
    """Run a pytest-trio test, with an autojumping clock unless the test provides its own."""
    return trio.run(test, clock=clock or MockClock(autojump_threshold=0), **options)


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line(
        "markers", f"{MARKER}: fail the test with the exception of a ChronosDB task or handler"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Begin to record the errors of a marked test, before a fixture can start a worker."""
    if item.get_closest_marker(MARKER) is not None:
        from chronosdb.testing.errors import recorded_errors  # noqa: PLC0415 - see the docstring

        stack = item.stash[_STACK] = ExitStack()
        item.stash[_ERRORS] = stack.enter_context(recorded_errors())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Fail a marked test with the first error."""
    if _ERRORS not in item.stash:
        return (yield)
    from chronosdb.testing.errors import raising_first  # noqa: PLC0415 - as above

    with raising_first(item.stash[_ERRORS]):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, object, object]:
    """Stop recording."""
    with item.stash.get(_STACK, ExitStack()):
        return (yield)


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

    if not trio.lowlevel.in_trio_task():
        pytest.fail(
            "chronos_broker runs on trio, but another plugin has taken this test, as pytest-asyncio"
            " does in its mode `auto`: use the fixture chronos_node, or set asyncio_mode = strict",
            pytrace=False,
        )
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
