"""A publish that follows another is refused unless the node knows that one to be stored."""

import pytest

from chronosdb.node.partition.writing.sequencing import PublishStreams
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Overloaded


def request(sequence, stream=0):
    return m.PublishInOrder(0, "t", 0, memoryview(b""), None, 0, stream, sequence, sequence > 1)


def test_a_gap_is_refused():
    streams = PublishStreams()
    streams.admit(request(1))
    with pytest.raises(Overloaded):
        streams.admit(request(3))


def test_the_oldest_stream_is_forgotten():
    streams = PublishStreams()
    for stream in range(2049):
        streams.admit(request(1, stream))
    streams.admit(request(2, stream=1))
    with pytest.raises(Overloaded):
        streams.admit(request(2, stream=0))


def test_a_failed_write_undoes_an_acceptance():
    streams = PublishStreams()
    first = streams.admit(request(1))
    second = streams.admit(request(2))
    first.is_accepted = True
    second.check()
    first.end(has_failed=True)
    with pytest.raises(Overloaded):
        second.check()
