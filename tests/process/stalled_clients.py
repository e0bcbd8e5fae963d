"""Thousands of clients stop reading, while a node with limited memory serves a healthy consumer.

The limit is RLIMIT_DATA, which covers the node's heap and thread stacks but not its socket buffers.
"""

import argparse
import os
import re
import resource
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path

from chronosdb.client import Event
from chronosdb.client.sync import connect
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_REPLAY_BYTES, MAX_TIME_MS, PROTOCOL_VERSION
from tests.process.harness import free_port
from tests.support.kafka import request_frame

KINDS = ("consumer", "page", "replay", "listing", "pull", "fetch", "upload")
BACKLOG_BYTES = 24_000_000
#: The longest acceptable time from a publish to its delivery.
LATE_S = 10.0


def dial(port):
    """Connect with a small receive buffer, so that unread data stays in the node."""
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
    client.connect(("127.0.0.1", port))
    return client


def native(port, *messages):
    client = dial(port)
    session = Session(Role.CLIENT)
    client.sendall(session.send(m.Hello(PROTOCOL_VERSION, "stalled", None)))
    while session.next_message() is None:
        session.receive_data(client.recv(4096))
    client.sendall(b"".join(map(session.send, messages)))
    return client


def stall(kind, number, ports):
    """Return a connection that has asked for much, and will read nothing."""
    port, http, kafka = ports
    if kind == "consumer":
        return native(port, m.Subscribe(1, 1, "big", f"g{number}", "shared", "earliest", 1000))
    if kind == "replay":
        bounds = ("offset", None, None, None, False, None, MAX_REPLAY_BYTES)
        return native(port, *(m.Replay(n, n, "big", 0, *bounds) for n in range(1, 5)))
    if kind == "listing":
        return native(port, m.ListPending(1, "later", 0, 0, MAX_TIME_MS, None, None, 1000))
    if kind == "upload":
        client = native(port)
        client.settimeout(0.02)
        with suppress(OSError):
            client.sendall((16_000_000).to_bytes(4) + bytes(15_000_000))
        return client
    if kind == "fetch":
        return fetch(kafka)
    client = dial(http)
    head = "HTTP/1.1\r\nHost: localhost\r\n"
    if kind == "page":
        text = f"GET /api/v1/topics/later/events?limit=1000 {head}\r\n"
    else:
        head += "Content-Type: application/json\r\nContent-Length: 14\r\n"
        text = f'POST /api/v1/topics/big/groups/p{number}/pull {head}\r\n{{"limit":1000}}'
    client.sendall(text.encode())
    return client


def fetch(port):
    wanted = {"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 24}
    topics = [{"topic": "big", "partitions": [wanted]}]
    frame = request_frame("fetch", 12, max_wait=timedelta(0), max_bytes=1 << 24, topics=topics)
    client = dial(port)
    client.sendall(len(frame).to_bytes(4) + frame)
    return client


def consume(address, delays, stop):
    """Publish and consume one event after another, recording how long each takes."""
    with connect(address, timeout=60) as db, db.consume("healthy", group="g") as consumer:
        while not stop.wait(0.05):
            began = time.monotonic()
            db.publish("healthy", b"x")
            next(iter(consumer)).ack()
            delays.append(time.monotonic() - began)


def start(stack, ports, limit_mb):
    words = ["prlimit", f"--data={limit_mb * 1_000_000}"]
    words += [Path(sys.executable).with_name("chronos-node")]
    words += ["--data-dir", stack.enter_context(tempfile.TemporaryDirectory())]
    for flag, port in zip(("listen", "http", "kafka-listen"), ports, strict=True):
        words.append(f"--{flag}=127.0.0.1:{port}")
    node = stack.enter_context(subprocess.Popen([*words, "--log-level=warning"]))
    stack.callback(node.kill)
    while node.poll() is None:
        with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", ports[0])):
            break
        time.sleep(0.1)
    return node


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=2000, help="of each kind")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS[:2])
    parser.add_argument("--payload", type=int, default=100_000, help="bytes")
    parser.add_argument("--memory", type=int, default=1000, help="the node's limit in MB")
    parser.add_argument("--seconds", type=float, default=20, help="after the last has connected")
    options = parser.parse_args()
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    ports = [free_port() for _ in range(3)]
    delays = []
    stop = threading.Event()
    address = f"127.0.0.1:{ports[0]}"
    with ExitStack() as stack:
        node = start(stack, ports, options.memory)
        db = stack.enter_context(connect(address, timeout=60))
        for topic, due_ms in (("big", None), ("later", MAX_TIME_MS >> 20)):
            db.create_topic(topic)
            payloads = map(os.urandom, [options.payload] * (BACKLOG_BYTES // options.payload))
            db.publish_many(topic, [Event(payload=p, schedule_ts=due_ms) for p in payloads])
        db.create_topic("healthy")
        healthy = threading.Thread(target=consume, args=(address, delays, stop), daemon=True)
        healthy.start()
        for number in range(options.clients):
            for kind in options.kinds:
                stack.enter_context(stall(kind, number, ports))
        time.sleep(options.seconds)
        was_consuming = healthy.is_alive()
        stop.set()
        healthy.join(LATE_S)
        status = Path(f"/proc/{node.pid}/status").read_text()
        peak_mb = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) // 1000
        node.terminate()
        code = node.wait(30)
    delays.sort()
    sys.stdout.write(
        f"{options.clients} each of {', '.join(options.kinds)}: peak {peak_mb} MB, exit code {code};"
        f" {len(delays)} healthy events, median {delays[len(delays) // 2]:.3f} s,"
        f" slowest {delays[-1]:.2f} s\n"
    )
    return code or not was_consuming or healthy.is_alive() or delays[-1] > LATE_S


if __name__ == "__main__":
    sys.exit(main())
