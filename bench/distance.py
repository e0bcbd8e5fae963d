"""A proxy on loopback that makes a server seem far away. It runs in a process of its own."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import get_context
from queue import SimpleQueue


@contextmanager
def distant(address: str, round_trip_s: float) -> Iterator[str]:
    """Yield an address that leads to `address`, and adds this much to each round trip."""
    with socket.create_server(("127.0.0.1", 0), backlog=512) as listener:
        arguments = listener, address, round_trip_s / 2
        process = get_context("spawn").Process(target=_serve, args=arguments, daemon=True)
        process.start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            process.kill()
            process.join()


def _serve(listener: socket.socket, address: str, delay_s: float) -> None:
    host, port = address.rsplit(":", 1)
    while True:
        near, _ = listener.accept()
        far = socket.create_connection((host, int(port)))
        for source, sink in ((near, far), (far, near)):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            line = SimpleQueue[tuple[float, bytes]]()
            threading.Thread(target=_read, args=(source, line, delay_s), daemon=True).start()
            threading.Thread(target=_write, args=(sink, line), daemon=True).start()


def _read(source: socket.socket, line: SimpleQueue[tuple[float, bytes]], delay_s: float) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 20):
            line.put((time.monotonic() + delay_s, data))
    line.put((time.monotonic() + delay_s, b""))


def _write(sink: socket.socket, line: SimpleQueue[tuple[float, bytes]]) -> None:
    with suppress(OSError):
        while True:
            due_s, data = line.get()
            time.sleep(max(0, due_s - time.monotonic()))
            if not data:
                sink.shutdown(socket.SHUT_WR)
                return
            sink.sendall(data)
