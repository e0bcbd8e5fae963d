"""Measure a Kafka client against the native client: publishing, draining and lateness."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from bench import publishing, receiving
from bench.ahead import ahead
from bench.case import Case, Figures, Piece
from bench.host import free_ports
from bench.lab import Lab
from bench.load import BEYOND_CACHE, Load, now_ms, pending
from bench.node_process import NodeProcess
from bench.quantiles import spread
from bench.stopwatch import Counted


@dataclass(frozen=True, slots=True)
class _Side:
    """A new node, and one protocol's workloads bound to its address."""

    lab: Lab
    node: NodeProcess
    publish: Callable
    drain: Callable
    receive: Callable

    def fill(self, load: Load) -> Counted:
        self.lab.run(publishing.make_topic, self.node.address, load)
        return self.lab.run(self.publish, load)


def piece(events: int = BEYOND_CACHE, seconds: float = 20.0, rate: int = 5000) -> Piece:
    """Build three cases, each of which measures both clients."""
    measures = {
        "scheduled publish, events/s": partial(_publish, events),
        "drain, events/s": partial(_drain, events),
        f"lateness at {rate:,}/s, p99 ms": partial(_lateness, int(rate * seconds), seconds),
    }
    cases = [Case(name, partial(_compare, measure)) for name, measure in measures.items()]
    return Piece("kafka", "kafka: confluent-kafka against the native client, one partition", cases)


def _compare(measure: Callable[[_Side], tuple[float, float]], lab: Lab) -> Figures:
    from bench import kafka_client  # noqa: PLC0415 - only this piece needs confluent-kafka

    workloads = {
        "Kafka": (kafka_client.publish, kafka_client.drain, kafka_client.receive),
        "native": (publishing.publish, receiving.drain, receiving.receive),
    }
    results = {}
    costs = {}
    for name, works in workloads.items():
        kafka = f"127.0.0.1:{free_ports(1)[0]}"
        with lab.home() as home, NodeProcess(home, ["--kafka-listen", kafka]) as node:
            address = kafka if name == "Kafka" else node.address
            results[name], cpu_s = measure(_Side(lab, node, *(partial(w, address) for w in works)))
            costs[f"node CPU µs/event, {name}"] = cpu_s * 1e6
    return {"Kafka/native": results["Kafka"] / results["native"], **results, **costs}


def _publish(events: int, side: _Side) -> tuple[float, float]:
    idle_s = side.node.cpu_s()
    spent = side.fill(pending("bench", events))
    return events / spent.wall_s, (side.node.cpu_s() - idle_s) / events


def _drain(events: int, side: _Side) -> tuple[float, float]:
    side.fill(Load("bench", events, now_ms()))
    side.node.wait_until_idle()
    idle_s = side.node.cpu_s()
    spent = side.lab.run(side.drain, "bench", events)
    return spent.events / spent.wall_s, (side.node.cpu_s() - idle_s) / spent.events


def _lateness(events: int, seconds: float, side: _Side) -> tuple[float, float]:
    receive = partial(side.lab.start, side.receive, "bench")
    waiting = ahead(side.fill, receive, events, int(seconds * 1000), spare_ms=3000)
    idle_s = side.node.cpu_s()
    return spread(waiting.result().late_ms())["p99 ms"], (side.node.cpu_s() - idle_s) / events
