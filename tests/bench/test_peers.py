"""The protocol adapters of the compared systems, and their selection."""

import socket
from collections.abc import Iterator
from contextlib import closing

import anyio
import pytest

from bench.errors import BenchError
from bench.lab import Lab
from bench.load import Load
from bench.peers import beanstalkd, native, nats, redis, suite
from bench.peers.item import item
from bench.peers.wire import Lines, pipeline
from bench.publishing import make_topic


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield the client and server ends of a socket pair."""
    ours, servers = socket.socketpair()
    with ours, servers:
        ours.settimeout(5)
        yield ours, servers


def test_replies_are_counted_across_chunk_boundaries() -> None:
    count = Lines(b"OK")
    assert [count(b"OK 1\r\nO"), count(b"K 2\r"), count(b"\n")] == [1, 0, 1]
    with pytest.raises(BenchError, match="NO"):
        count(b"NO\r\n")


def test_a_pipeline_returns_when_all_is_acked(ends: tuple[socket.socket, socket.socket]) -> None:
    ours, servers = ends
    servers.sendall(b"OK\r\n" * 4)
    pipeline(ours, [(b"a", 1), (b"bc", 2), (b"d", 1)], Lines(b"OK"), window=2)
    assert servers.recv(100) == b"abcd"


def test_beanstalkd_delays_are_rounded_up_to_seconds() -> None:
    soon = item(1, 10_500)
    words = beanstalkd.put(soon, now_s=9.0).split(b"\r\n")[0].split()
    assert words == [b"put", b"10", b"2", b"120", b"256"]
    assert beanstalkd.put(soon, now_s=11.0).split()[2] == b"0"
    assert beanstalkd.put(item(1, 0), now_s=11.0).split()[1:3] == [b"0", b"0"]


def test_beanstalkd_jobs_are_parsed_across_chunk_boundaries(
    ends: tuple[socket.socket, socket.socket],
) -> None:
    ours, servers = ends
    servers.sendall(b"DELETED\r\nRESERVED 7 4\r\na\r\nb\r\nTIMED_OUT\r\nRESERVED 8 1\r\n")
    replies = beanstalkd.Replies(ours)
    assert replies.take(3) == [(b"7", b"a\r\nb")]
    servers.sendall(b"c\r\n")
    assert replies.take(1) == [(b"8", b"c")]


def test_a_beanstalkd_error_raises(
    ends: tuple[socket.socket, socket.socket],
) -> None:
    ours, servers = ends
    servers.sendall(b"OUT_OF_MEMORY\r\n")
    with pytest.raises(BenchError, match="OUT_OF_MEMORY"):
        beanstalkd.Replies(ours).take(1)


def test_redis_request_encoding() -> None:
    assert redis.request(b"PING") == b"*1\r\n$4\r\nPING\r\n"


def test_nats_headers_carry_the_id_and_schedule() -> None:
    later = nats.message(item(7, 1_700_000_000_123), b"reply")
    assert later.startswith(b"HPUB at.7 reply ")
    assert b"Nats-Msg-Id: 7\r\n" in later
    assert b"Nats-Schedule: @at 2023-11-14T22:13:20.123Z\r\n" in later
    now = nats.message(item(7, 0), b"reply")
    assert now.startswith(b"HPUB out reply ")
    assert b"Schedule" not in now


def test_nats_parser_handles_chunks_pings_and_errors(
    ends: tuple[socket.socket, socket.socket],
) -> None:
    ours, servers = ends
    messages = nats.Messages(ours)
    head = b"NATS/1.0\r\n\r\n"
    data = b"PING\r\nMSG s 1 r1 3\r\na\r\n\r\nHMSG s 1 r2 12 14\r\n" + head + b"bc\r\n"
    found = [one for cut in (data[:9], data[9:30], data[30:]) for one in messages.take(cut)]
    assert found == [(b"r1", b"a\r\n"), (b"r2", b"bc")]
    assert servers.recv(100) == b"PONG\r\n"
    with pytest.raises(BenchError, match="Stale"):
        messages.take(b"-ERR 'Stale'\r\n")


def test_a_missing_peer_is_skipped_with_install_instructions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    built, missing = suite.pieces(["drain"], ["beanstalkd"], 1.0)
    assert [case.name for case in built[0].cases] == ["ChronosDB"]
    assert missing == [
        "beanstalkd -f0: beanstalkd is not installed: apt-get install beanstalkd, or make bench-peers"
    ]


def test_chronosdb_is_the_baseline_of_every_workload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    built, _ = suite.pieces([], ["beanstalkd"], 0.01)
    assert {piece.name.split()[0] for piece in built} == set(suite.WORKS)
    assert all(piece.baseline == piece.cases[0].name == "ChronosDB" for piece in built)


@pytest.mark.long
def test_a_bare_connection_publishes_to_a_real_node():
    with Lab() as lab, lab.node() as node:
        anyio.run(make_topic, node.address, Load("t", 1, None))
        port = int(node.address.rpartition(":")[2])
        with closing(native.lane(port, "t")) as lane, closing(native.lane(port, "other")) as lost:
            lane.send(item(1, 0))
            assert lane.acks() == 1
            lost.send(item(1, 0))
            with pytest.raises(BenchError, match="not_found"):
                lost.acks()
