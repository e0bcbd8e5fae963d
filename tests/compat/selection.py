"""A pytest plugin that chooses among a release's tests, or a share of the soak tests.

It is copied into a release's tree, so it imports nothing from this one.
"""

from zlib import crc32

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--differs", action="append", default=[], help="a test that may differ")
    parser.addoption("--share", nargs=2, type=int, default=(0, 1), help="run share K of N")


def covers(name: str, node_id: str) -> bool:
    """Tell whether `name` is a test's id, or that of its function or file."""
    return node_id == name or node_id.startswith((f"{name}[", f"{name}::"))


def is_in_share(node_id: str, share: int, shares: int) -> bool:
    """Tell whether a test belongs to a share. Any `shares` consecutive shares cover all tests."""
    return crc32(node_id.encode()) % shares == share % shares


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    differing = config.getoption("--differs")
    items[:] = [
        item
        for item in items
        if is_in_share(item.nodeid, *config.getoption("--share"))
        and not any(covers(name, item.nodeid) for name in differing)
    ]
