"""The jobs that 0.12.0 has purged, redriven or run again read as that (I47)."""

import httpx
import pytest

from bench.node_process import NodeProcess
from chronosdb.client.sync import connect
from tests.process.harness import free_port
from tests.process.old_stores import released, run_client
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long

STATUSES = {
    "purged": "purged",
    "redriven": "retried",
    "dead, again": "retried",
    "reported, again": "retried",
    "dead": "failed",
    "reported": "failed",
    "done, again": "succeeded",
    "copied": "succeeded",
}
FAILING = f"""
    db.create_topic("t", 2, max_attempts=1)
    for name in {list(STATUSES)}:
        db.publish("t", b"", message_id=name)
    with db.consume("t", group="g", mode="shared") as events:
        for _ in range({len(STATUSES)}):
            one = events.receive(30)
            if one.message_id.startswith("reported"):
                one.report("failed")
            else:
                one.ack() if one.message_id.startswith("done") else one.nack()
    while len(list(db.dlq.list("t"))) < 5:
        time.sleep(0.05)
    db.dlq.purge("t", ids=["purged"])
    db.dlq.redrive("t", ids=["redriven"])
    db.dlq.retry("t", ids=["copied"])
"""
SUCCEEDING = """
    with db.consume("t", group="g", mode="shared") as events:
        for _ in range(5):
            events.receive(30).ack()
"""


def rerun(api, name):
    story = httpx.get(f"{api}/story", params={"message_id": name}).json()
    place = {field: story[field] for field in ("message_id", "partition", "offset")}
    return httpx.post(f"{api}/rerun", json=place).raise_for_status().json()


@pytest.mark.parametrize("splits", [False, True])
def test_resolved_jobs_are_not_failed(tmp_path, splits):
    address = f"127.0.0.1:{free_port()}"
    api = f"http://{address}/api/v1/topics/t"
    with released("b3045f4c", tmp_path), NodeProcess(tmp_path, ("--http", address)) as node:
        run_client(node, FAILING)
        for name in STATUSES:
            if name.endswith("again"):
                assert rerun(api, name)["message_id"].startswith("again-")
        run_client(node, SUCCEEDING)
        if splits:
            run_client(node, "db.split_topic('t', 8)")
    node.start()
    with node, connect(node.address) as db:
        assert rerun(api, "reported, again")["groups"] == []
        until(lambda: {name: db.story("t", name).status for name in STATUSES} == STATUSES)
        failed = db.group_events("t", "g", status=["failed"])
        assert sorted(one.event.message_id for one in failed) == ["dead", "reported"]
        assert db.dlq.retry("t") == 1
        assert list(db.dlq.list("t")) == []
        with db.consume("t", group="g", mode="shared") as events:
            assert events.receive(30).message_id == "dead"
            assert events.receive(0.5) is None
