"""Fixtures that run the CLI against an in-memory fake broker."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from tests.client.cli.fake_broker import FakeBroker

Run = Callable[..., int]


@pytest.fixture
def broker() -> FakeBroker:
    """Create a broker with one empty topic, "orders"."""
    broker = FakeBroker()
    assert run(["topic", "create", "orders"], connect=broker.connect) is Exit.OK
    return broker


@pytest.fixture
def chronos(broker: FakeBroker, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `chronos` against the fake broker."""
    capsys.readouterr()
    return lambda *argv: run(argv, connect=broker.connect)


@pytest.fixture
def printed(capsys: pytest.CaptureFixture[str]) -> Callable[[], Any]:
    """Return a function that parses stdout as JSON lines and asserts that stderr is empty."""

    def read() -> Any:
        out, err = capsys.readouterr()
        assert err == ""
        return [json.loads(line) for line in out.splitlines()]

    return read
