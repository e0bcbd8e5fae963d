"""A bare socket client of ChronosDB, which publishes single events as the peers' clients do."""

from bench.errors import BenchError
from bench.peers.item import Item
from bench.peers.peer import Lane, SocketLane
from bench.peers.wire import dial, receive
from chronosdb.wire import Role, Session, State
from chronosdb.wire import messages as m
from chronosdb.wire.batch import Row
from chronosdb.wire.limits import PROTOCOL_VERSION
from chronosdb.wire.single import encode_single


def lane(port: int, topic: str) -> Lane:
    """Open a connection that publishes to partition 0 of `topic`."""
    wire = dial(port)
    session = Session(Role.CLIENT)

    def encode(one: Item) -> bytes:
        batch = encode_single(Row(b"%016x" % one.number, one.due_ms, b"", b"", one.payload))
        return session.send(m.Publish(1, topic, 0, memoryview(batch)))

    def count(data: bytes) -> int:
        session.receive_data(data)
        acks = 0
        while session.has_input and (message := session.next_message()) is not None:
            if isinstance(message, (m.Failed, m.Closing)):
                raise BenchError(f"server error: {message}")
            acks += isinstance(message, m.Published)
        return acks

    wire.sendall(session.send(m.Hello(PROTOCOL_VERSION, "bench")))
    while session.state is State.OPENING:
        count(receive(wire))
    return SocketLane(wire, encode, count)
