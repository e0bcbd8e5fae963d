"""Fixtures that run the command line in the test's process."""

import json
from contextlib import ExitStack, asynccontextmanager
from typing import NamedTuple

import pytest

from chronosdb import client
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from chronosdb.testing import LocalNode


class Printed(NamedTuple):
    """A command's output."""

    out: str
    err: str

    @property
    def lines(self):
        return self.out.splitlines()

    @property
    def json(self):
        """The JSON lines of a command that warned of nothing."""
        assert self.err == ""
        return [json.loads(line) for line in self.lines]


class WatchedNode:
    """Connects commands to a real node with the topic "orders", and notes what they ask for."""

    def __init__(self, start_node):
        self._start_node = start_node
        self._node = None
        #: The new events that were stored, as the commands built them.
        self.published = []
        #: The keyword arguments of the last call that published, consumed or created a topic.
        self.options = {}

    @asynccontextmanager
    async def connect(self, addresses, **options):
        self.dialled = addresses, options["timeout"]
        is_new = self._node is None
        self._node = self._node or self._start_node()
        async with client.connect(self._node.address) as db:
            if is_new:
                await db.create_topic("orders", max_attempts=5)
            publish_many = self._noting(db.publish_many)

            async def publish(topic, events, **options):
                results = await publish_many(topic, events, **options)
                for event, result in zip(events, results, strict=True):
                    if not result.duplicate:
                        self.published.append(event)
                return results

            db.publish_many = publish
            db.consume = self._noting(db.consume)
            db.create_topic = self._noting(db.create_topic)
            yield db

    def _noting(self, method):
        def call(*arguments, **options):
            self.options = options
            return method(*arguments, **options)

        return call


@pytest.fixture
def broker():
    with ExitStack() as stack:
        yield WatchedNode(lambda: stack.enter_context(LocalNode(http=None)))


@pytest.fixture
def connect(broker):
    """What `chronos` connects with. A module overrides it to use another node or a stub."""
    return broker.connect


@pytest.fixture
def chronos(connect, capsys):
    """Return a function that runs a command line and further words, and checks the exit code."""

    def call(line, *words, code=Exit.OK):
        found = run([*line.split(), *map(str, words)], connect=connect)
        printed = Printed(*capsys.readouterr())
        assert found == code, printed
        return printed

    return call
