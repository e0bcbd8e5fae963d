"""The future of a request's response."""

from chronosdb.client.network.future import ResponseFuture
from chronosdb.wire import messages as m


def test_a_resolved_future_takes_any_number_of_callbacks():
    """Acks share the future of a queued request, also once the connection's loss has resolved it."""
    future = ResponseFuture(1)
    future.resolve(answer := m.Pong(1, 0))
    seen = []
    future.then(seen.append)
    future.then(seen.append)
    assert seen == [answer, answer]
