"""A proxy that counts a client's requests, and the round trips that it makes one after another.

The client and the node run in this process. The proxy holds responses back until no other thread
runs. The client has then sent all that it can without them, which makes one round trip.
"""

import os
import selectors
import socket
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from chronosdb.node.api.access import Policy
from chronosdb.wire import messages as m
from chronosdb.wire.frames import FrameDecoder

#: The process counts as idle after this many checks, which are a millisecond apart.
_IDLE_CHECKS = 2


class Cost(NamedTuple):
    requests: int
    round_trips: int

    def __str__(self):
        return f"{self.requests} / {self.round_trips}"


def _is_idle():
    own = str(threading.get_native_id())
    for thread in os.listdir("/proc/self/task"):  # noqa: PTH208 - paths are slow to build
        with suppress(OSError):
            stat = Path(f"/proc/self/task/{thread}/stat").read_bytes()
            if thread != own and stat.rpartition(b") ")[2][:1] in b"RD":
                return False
    return True


class Meter:
    """A context manager. Clients connect to `address`, which leads to `node`."""

    def __init__(self, node):
        host, port = node.rsplit(":", 1)
        self._node = host, int(port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._is_closed = self._is_measuring = self._is_in_round = False
        self._requests = self._round_trips = 0
        self._held = []

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._is_closed = True
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()

    def cost(self, call):
        self._requests = self._round_trips = 0
        self._is_in_round = False
        self._is_measuring = True
        try:
            call()
        finally:
            self._is_measuring = False
        return Cost(self._requests, self._round_trips)

    def _run(self):
        idle = 0
        while not self._is_closed:
            ready = self._selector.select(0.001 if self._held else 0.05)
            for key, _ in ready:
                self._read(key.fileobj, *key.data) if key.data else self._accept()
            idle = idle + 1 if self._held and not ready and _is_idle() else 0
            if self._held and (idle >= _IDLE_CHECKS or not self._is_measuring):
                self._is_in_round = False
                held, self._held = self._held, []
                for sink, data in held:
                    with suppress(OSError):
                        sink.sendall(data)

    def _accept(self):
        near, _ = self._listener.accept()
        far = socket.create_connection(self._node)
        for source, sink, frames in ((near, far, FrameDecoder(2**30)), (far, near, None)):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._selector.register(source, selectors.EVENT_READ, (sink, frames))

    def _read(self, source, sink, frames):
        data = b""
        with suppress(OSError):
            data = source.recv(2**20)
        if not data:
            self._selector.unregister(source)
            source.close()
            with suppress(OSError):
                sink.shutdown(socket.SHUT_RDWR)
        elif frames is None:
            self._held.append((sink, data))
        else:
            frames.feed(data)
            for frame in iter(frames.next_frame, None):
                self._count(m.decode_from_client(frame))
            with suppress(OSError):
                sink.sendall(data)

    def _count(self, message):
        if isinstance(message, m.Request):
            self._requests += 1
            self._round_trips += not self._is_in_round
            self._is_in_round = True


@contextmanager
def _authorizations():
    names = []
    with patch.object(Policy, "authorize", lambda _self, _who, name, _needs: names.append(name)):
        yield names


def http_cost(call):
    """Count the operations that a route runs in the node. Each passes one authorization (I21)."""
    with _authorizations() as names:
        call()
    return Cost(len(names), 1)
