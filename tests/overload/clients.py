"""The clients of each entrance. They send on time, however slow the node is, and note the answers."""

import json
import re
from functools import partial
from itertools import count

from msgspec.structs import replace

from chronosdb.wire import messages as m
from chronosdb.wire.frames import FrameDecoder, frame
from chronosdb.wire.limits import MAX_FRAME_BYTES, PROTOCOL_VERSION
from tests.overload.kinds import CHORES, DELAY_MS, JOBS, NEW_WORK
from tests.support.kafka import produce_fields, record, record_batch, request_frame

#: The pause before a client makes an extra try to connect.
_REPEAT_S = 0.25
HELD_JOBS = 200


class _Client:
    def __init__(self, world, source, name):
        self._world = world
        self._source = source
        self._token = world.tokens[source.user]
        self._name = name
        #: Requests with the same value here have one share of the node.
        self.caller = source.user, source.topic, name

    def _dial(self, entrance, receiver):
        return self._world.dial(entrance, self._source.address, receiver)

    def _after(self, delay_s, function, *args):
        processor = self._world.processor
        processor.call_at(processor.current_time() + delay_s, partial(function, *args))

    def _settle(self, request, outcome):
        if request.outcome is None:
            request.outcome = outcome
            request.answered_s = self._world.processor.current_time()

    def _hello(self):
        timeout_ms = round(self._source.timeout_s * 1000)
        return m.encode(m.Hello(PROTOCOL_VERSION, "test", self._token, "", timeout_ms))


class Native(_Client):
    """Pipelines requests on one connection, and repeats none."""

    def __init__(self, world, source, name):
        super().__init__(world, source, name)
        self._frames = FrameDecoder(MAX_FRAME_BYTES)
        self._numbers = count(1)
        self._open = {}
        self._wire = self._dial("native", self._receive)
        self._wire.write(frame(self._hello()))

    def send(self, request):
        self._post(self._build(request), request)

    def _build(self, request):
        return NEW_WORK[request.kind](self._source.topic, request.name)

    def _post(self, message, request):
        self._open[number := next(self._numbers)] = request
        self._wire.write(frame(m.encode(replace(message, request=number))))

    def _receive(self, data):
        self._frames.feed(data)
        while (body := self._frames.next_frame()) is not None:
            self._handle(m.decode_from_server(body))

    def _handle(self, message):
        if isinstance(message, m.Ping):
            self._wire.write(frame(m.encode(m.Pong(message.request, 0))))
        elif request := self._open.pop(getattr(message, "request", None), None):
            if not isinstance(message, m.Failed):
                self._settle(request, "served")
            elif message.code == "overloaded":
                self._settle(request, "refused")
            else:
                self._settle(request, f"{message.code}: {message.message}")


class Publisher(Native):
    """Sends batches of which each follows the one before."""

    _sent = 0

    def _build(self, request):
        self._sent += 1
        return replace(super()._build(request), sequence=self._sent, follows=self._sent > 1)


class Worker(Native):
    """Holds jobs, and uses one for each chore that it sends between its new work."""

    def __init__(self, world, source, name):
        super().__init__(world, source, name)
        self._held = []
        self._after(0.1, self._subscribe)

    def _subscribe(self):
        self._post(m.Subscribe(0, 1, JOBS, self._name, "shared", "earliest", HELD_JOBS, ""), None)

    def _build(self, request):
        if request.kind in CHORES:
            return CHORES[request.kind](self._name, *self._held.pop(0))
        return super()._build(request)

    def _handle(self, message):
        if isinstance(message, m.Deliver):
            self._held += [(message.since_ms, one) for one in message.positions.cast("q")]
        super()._handle(message)


class Connects(_Client):
    """Each request is a handshake. If it is slow, every fourth gets an extra try, until one wins."""

    def __init__(self, world, source, name):
        super().__init__(world, source, name)
        self.caller = source.address  # A node knows no more before the handshake.
        self._numbers = count()

    def send(self, request):
        tries = []
        self._try(request, tries)
        if next(self._numbers) % 4 == 0:
            self._after(_REPEAT_S, self._try, request, tries)
        self._after(request.timeout_s, self._end, request, tries, "given up")

    def _try(self, request, tries):
        def receive(data):
            frames = FrameDecoder(MAX_FRAME_BYTES)
            frames.feed(data)
            if data and isinstance(m.decode_from_server(frames.next_frame()), m.Welcome):
                self._end(request, tries, "served")
            else:
                tries.remove(wire)
                wire.leave()
                if not tries:
                    self._settle(request, "refused")

        if request.outcome is None:
            tries.append(wire := self._dial("native", receive))
            wire.write(frame(self._hello()))

    def _end(self, request, tries, outcome):
        self._settle(request, outcome)
        for wire in tries:
            wire.leave()


class Http(_Client):
    """Takes an idle connection or opens one for each request, and closes it to give up."""

    def __init__(self, world, source, name):
        super().__init__(world, source, name)
        self.caller = source.user, source.topic, source.address
        self._idle = []
        self._open = {}

    def send(self, request):
        wire = self._idle.pop() if self._idle else self._connect()
        self._open[wire] = request, bytearray()
        body = json.dumps({"payload": request.name, "after": f"{DELAY_MS}ms"})
        ending = "Connection: close\r\n" if request.kind == "POST once" else ""
        wire.write(
            f"POST /api/v1/topics/{self._source.topic}/events HTTP/1.1\r\nHost: localhost\r\n"
            f"Authorization: Bearer {self._token}\r\nContent-Type: application/json\r\n"
            f"{ending}Content-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        self._after(request.timeout_s, self._give_up, request, wire)

    def _connect(self):
        wire = self._dial("http", lambda data: self._receive(wire, data))
        return wire

    def _give_up(self, request, wire):
        if request.outcome is None:
            self._settle(request, "given up")
            wire.leave()

    def _receive(self, wire, data):
        if wire not in self._open:
            self._idle.remove(wire)
            wire.leave()
            return
        request, received = self._open[wire]
        received += data
        head, _, body = received.lower().partition(b"\r\n\r\n")
        length = re.search(rb"content-length: (\d+)", head)
        if not data:
            self._settle(request, "the connection was closed")
        elif length and len(body) >= int(length[1]):
            outcomes = {200: "served", 201: "served", 503: "refused"}
            self._settle(request, outcomes.get(int(head.split()[1]), received.decode()))
            del self._open[wire]
            if b"connection: close" in head or request.kind == "POST once":
                wire.leave()
            else:
                self._idle.append(wire)


class Kafka(_Client):
    """Pipelines produce requests on one connection."""

    def __init__(self, world, source, name):
        super().__init__(world, source, name)
        self._received = bytearray()
        self._numbers = count(1)
        self._open = {}
        self._wire = self._dial("kafka", self._receive)
        self._post("sasl_handshake", 1, 0, mechanism="PLAIN")
        self._post("sasl_authenticate", 2, 0, auth_bytes=f"\0{source.user}\0{self._token}".encode())

    def send(self, request):
        fields = produce_fields(record_batch(record(request.name.encode(), delay_ms=DELAY_MS)))
        fields["topic_data"][0]["name"] = self._source.topic
        self._open[number := next(self._numbers)] = request
        self._post("produce", 9, number, **fields)

    def _post(self, *header, **fields):
        body = request_frame(*header, **fields)
        self._wire.write(len(body).to_bytes(4) + body)

    def _receive(self, data):
        received = self._received
        received += data
        while len(received) >= (end := 4 + int.from_bytes(received[:4])):
            if request := self._open.pop(int.from_bytes(received[4:8]), None):
                at = 16 + len(self._source.topic)  # Behind the topic and the partition's index.
                code = int.from_bytes(received[at : at + 2])
                self._settle(request, f"Kafka error {code}" if code else "served")
            del received[:end]


CLIENTS = {
    "native": Native,
    "worker": Worker,
    "publisher": Publisher,
    "kafka": Kafka,
    "http": Http,
    "http_once": Http,
    "connects": Connects,
}
