"""One scenario with five Kafka clients: create, schedule, consume by group, commit and resume."""

import json
import os
import shutil
import signal
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from subprocess import PIPE

import pytest
import trio

from chronosdb.client import connect
from tests.process.kafka.deployments import deployed
from tests.support.soak import soak_after

HAS_TOOLS = shutil.which("kcat") and Path(__file__).with_name("node_modules").exists()
needs_tools = pytest.mark.skipif(
    not HAS_TOOLS and "CHRONOSDB_TEST_KAFKA_TOOLS" not in os.environ,
    reason="needs kcat, and `npm install --no-package-lock --prefix tests/process/kafka`",
)


@asynccontextmanager
async def client_process(name, bootstrap):
    """Run a client of clients.py, and yield a function that calls its methods."""
    command = [sys.executable, Path(__file__).with_name("clients.py"), name, bootstrap]
    process = await trio.lowlevel.open_process(command, stdin=PIPE, stdout=PIPE, process_group=0)

    async def call(*step):
        await process.stdin.send_all(json.dumps(step).encode() + b"\n")
        line = b""
        while not line.endswith(b"\n"):
            data = await process.stdout.receive_some()
            assert data, f"{name} failed in {step}"
            line += data
        return json.loads(line)

    try:
        async with process.stdio:
            yield call
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with trio.CancelScope(shield=True):
            await process.wait()


async def scenario(name, bootstrap, db):
    async with client_process(name, bootstrap) as call:
        await call("create")
        await call("schedule", [3300, 3200, 3100, 3000])
        offsets, due_ms, received_ms = zip(*await call("consume", 4), strict=True)
        assert offsets == (0, 1, 2, 3), name
        assert [ms - due_ms[0] for ms in due_ms] == [0, 100, 200, 300], name
        assert all(got >= due for due, got in zip(due_ms, received_ms, strict=True)), name

        await call("schedule", [-1000])
        [group] = await db.groups(name)
        assert group.name == name
        assert group.mode == "kafka"
        assert group.members == 0
        assert group.lag == 1
        await db.publish(name, b"1")
        native, (offset, last_ms, _) = sorted(await call("consume", 2), key=lambda one: one[1])
        assert native[1] == 1, name
        assert offset == 4, name
        stored = [int(event.payload) async for event in db.replay(name)]
        assert sorted(stored) == sorted([1, last_ms, *due_ms]), name
        await call("delete")


async def run_side_by_side(clients, kind, directory):
    async with deployed(kind, directory) as (servers, bootstrap), connect(servers) as db:
        with trio.fail_after(90):
            async with trio.open_nursery() as nursery:
                for client in clients:
                    nursery.start_soon(scenario, client, bootstrap, db)
            while await db.topics():  # noqa: ASYNC110 - another node may have deleted them
                await trio.sleep(0.1)


@pytest.mark.long
@pytest.mark.parametrize("kind", soak_after(1, ["standalone", "workers", "cluster"]))
async def test_python_clients(kind, tmp_path):
    await run_side_by_side(["Confluent", "KafkaPython", "Aiokafka"], kind, tmp_path)


@pytest.mark.soak
@needs_tools
async def test_kcat_and_kafkajs(tmp_path):
    await run_side_by_side(["Kcat", "KafkaJs"], "standalone", tmp_path)


@asynccontextmanager
async def kafkajs(directory):
    """Yield a native client, and a function that runs a step on a topic with two partitions."""
    async with (
        deployed("standalone", directory) as (servers, bootstrap),
        connect(servers) as db,
        client_process("KafkaJs", bootstrap) as call,
    ):
        await db.create_topic("KafkaJs", 2)
        yield db, lambda step: call("run", step, None)


@pytest.mark.long
@needs_tools
@pytest.mark.parametrize(
    ("step", "second", "stored"),
    [
        ("sendAfterRefusal", "ok", [b"b", b"c", b"d"]),
        ("sendAfterAbort", "OUT_OF_ORDER_SEQUENCE_NUMBER", [b"c"]),
    ],
)
async def test_kafkajs_loses_no_acknowledged_record(step, second, stored, tmp_path):
    async with kafkajs(tmp_path) as (db, run):
        assert await run(step) == ["INVALID_RECORD", second, "ok"]
        assert [event.payload async for event in db.replay("KafkaJs")] == stored


@pytest.mark.long
@needs_tools
async def test_kafkajs_resets_a_group_to_the_earliest_offset(tmp_path):
    async with kafkajs(tmp_path) as (db, run):
        await db.publish("KafkaJs", b"unread")
        assert await run("reset") == ["0", "0"]
