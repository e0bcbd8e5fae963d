"""Configuration and fixtures shared by all tests."""

import signal
from functools import partial
from inspect import iscoroutinefunction

import pytest
import trio
from hypothesis import HealthCheck, settings
from trio.testing import MockClock

from chronosdb.node.runtime.resources import gc_tuning
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.testing.threads import InlineThreads
from tests.freezes.plugin import Freezes


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--freeze", type=int, metavar="SEED", help="freeze this run's processes at random"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Make Hypothesis independent of chance and host speed, and set up the test process."""
    settings.register_profile(
        "repeatable",
        # `derandomize` would override an explicit seed, and Hypothesis enables it when CI is set.
        derandomize=config.getoption("--hypothesis-seed") is None,
        database=None,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("repeatable")
    # Some CI runners start their jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    gc_tuning.collect_rarely()
    seed = config.getoption("--freeze")
    if seed is not None and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Freezes(seed))


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Run a test in virtual time even if only its fixtures ask for it, which pytest-trio misses."""

    def run(item, name, test, *, clock, **options):
        return trio.run(test, clock=clock or item.funcargs[name], **options)

    for item in items:
        name = next((one for one in ("clock", "autojump_clock") if one in item.fixturenames), None)
        if name and iscoroutinefunction(item.obj):
            item.add_marker(pytest.mark.trio(run=partial(run, item, name)), append=False)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from rescanning the imported modules and collected tests."""
    gc_tuning.freeze_heap()


@pytest.fixture
def async_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turn on that setting for the nodes in the test's process."""
    monkeypatch.setattr(InlineThreads, "has_async_fsync", True)


@pytest.fixture
def clock() -> MockClock:
    """A trio clock that jumps to the next deadline when all tasks are waiting."""
    return MockClock(autojump_threshold=0)


@pytest.fixture
def disk():
    return MemoryDisk()


@pytest.fixture(params=["plain", pytest.param("packed", marks=pytest.mark.long)])
def segment_kind(request, monkeypatch):
    """Run a test as it is written, and again with packed segments."""
    if request.param == "packed":
        from tests.support.packing import pack_segments  # noqa: PLC0415 - it imports the node

        pack_segments(monkeypatch)
    return request.param
