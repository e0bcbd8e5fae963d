"""Bulk publishing with conflicting ids, against an in-process node."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from trio.testing import MockClock

from chronosdb.client import Client, Conflict, Event, PublishResult
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from tests.support.in_process import broker

COUNT = 1000


class Counted:
    """A client factory that counts publish requests. Nine in ten ids already exist on its node."""

    def __init__(self) -> None:
        self.requests = 0

    @asynccontextmanager
    async def connect(self, _addresses: str, *, timeout: float) -> AsyncIterator[Client]:  # noqa: ASYNC109
        async with broker(MockClock()) as node, node.library(timeout_s=6 * timeout) as db:
            await db.create_topic("orders")
            taken = [Event(payload=b"old", message_id=str(n)) for n in range(COUNT) if n % 10]
            await db.publish_many("orders", taken)
            store = db.publish_many

            async def counted(*args: Any, **options: Any) -> list[PublishResult]:
                self.requests += 1
                return await store(*args, **options)

            db.publish_many = counted  # type: ignore[method-assign]
            yield db


def test_conflicting_lines_are_reported_in_order_with_few_requests(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = [json.dumps({"payload": "new", "id": str(n)}) for n in range(COUNT)]
    lines[20] = "{"
    path = tmp_path / "events.jsonl"
    path.write_text("\n".join(lines))
    node = Counted()
    words = ("publish", "orders", "--file", str(path), "--on-error", "skip")
    assert run(words, connect=node.connect) is Exit.ERROR
    out, err = capsys.readouterr()
    assert out == "published 99 events to orders\n"
    *reported, _ = err.splitlines()
    refused = [n for n in range(COUNT) if n % 10 or n == 20]
    assert [line.split(":")[0] for line in reported] == [f"line {n + 1}" for n in refused]
    assert f"message id '{refused[-1]}' was published before" in reported[-1]
    assert node.requests < 10


@pytest.mark.long
async def test_a_buffered_publisher_finds_conflicts_with_few_requests() -> None:
    """If two events share an id, the first one is stored."""
    node = Counted()
    async with node.connect("", timeout=10) as db:
        async with db.publisher("orders", linger=1, max_batch=COUNT + 2) as publisher:
            sent = [await publisher.send(b"new", message_id=str(n)) for n in range(COUNT)]
            twins = [await publisher.send(text, message_id="twin") for text in (b"one", b"two")]
            with pytest.raises(Conflict):
                await publisher.flush()
        for n, one in enumerate(sent):
            if n % 10:
                with pytest.raises(Conflict, match=f"'{n}'"):
                    await one
            else:
                assert not (await one).duplicate
        assert not (await twins[0]).duplicate
        with pytest.raises(Conflict, match="'twin'"):
            await twins[1]
    assert node.requests < 40
