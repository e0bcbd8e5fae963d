"""A store opens whole with what 0.9.0 can write, and its recording in `tests/released` lacks."""

import time
from contextlib import closing

import pytest

from bench.node_process import NodeProcess
from chronosdb.client.sync import connect
from chronosdb.wal import LevelKV
from tests.contrib.django_site import backend, settings_of, write_site
from tests.process.old_stores import released, run_client
from tests.process.programs import Program
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long

COMMIT = "ca23d066"
DAY_MS = 86_400_000
OPTIONS = ("--checkpoint-interval", "100ms")


def rows(node, *kinds):
    """Stop a node, and count its views' rows of each kind."""
    node.stop()
    with closing(LevelKV.open_or_rebuild(str(node.data_dir / "views"))) as store:
        keys = [key for key, _ in store.scan()]
    return [sum(kind in key for key in keys) for kind in kinds]


def write_until(node, kinds, expected):
    """Let the node write checkpoints until its views have so many rows. Leave it stopped."""
    for _ in range(10):
        run_client(node, "for _ in range(10): db.publish('jobs', b''); time.sleep(0.2)")
        if expected(*rows(node, *kinds)):
            return
        node.start()
    pytest.fail(f"the views have {rows(node, *kinds)} rows of {kinds}")


def test_a_dead_letter_of_django_can_be_retried(tmp_path):
    def manage(*words):
        return Program(tmp_path, "", "python", "manage.py", *words)

    def shell(code):
        with manage("shell", "-c", f"from tests.contrib.django_jobs import read; {code}") as one:
            assert one.process.wait(60) == 0, one.output
            return one.output

    with released(COMMIT, tmp_path), NodeProcess(tmp_path) as node:
        write_site(tmp_path, settings_of(backend(node.address, "shop", dead_letters=True), {}))
        shell("read.enqueue('text')")
        with manage("chronos_worker"):
            listing = "for one in db.dlq.list('shop.default'): print(one.message_id)"
            [letter_id] = until(lambda: run_client(node, listing).split(), 60)
    (tmp_path / "text").write_text("found")
    node.start()
    with node, connect(node.address) as db, manage("chronos_worker"):
        [task] = db.replay("shop.default")
        status = f"print(read.get_result({task.message_id!r}).status)"
        assert [one.message_id for one in db.dlq.list("shop.default")] == [letter_id]
        assert "FAILED" in shell(status)
        assert db.dlq.retry("shop.default") == 1
        until(lambda: "SUCCESSFUL" in shell(status), 60)


def test_old_unfinished_events_and_pruned_timers_survive(tmp_path):
    times = [time.time_ns() // 1_000_000 + day * DAY_MS for day in range(1, 301)]
    with released(COMMIT, tmp_path), NodeProcess(tmp_path, OPTIONS) as node:
        filling = f"""
            db.create_topic("jobs", dedup_window_ms=1000)
            db.create_group("jobs", "idle")
            db.publish("jobs", b"old", message_id="job")
            db.create_topic("timers")
            db.publish_many("timers", [Event(payload=b"", schedule_ts=at) for at in {times}])
        """
        run_client(node, filling)
        node.stop()
        node.start()
        run_client(node, f"db.cancel_where('timers', start={times[100]})")
        write_until(node, (b"old:id:", b"timer:row:"), lambda old, left: old and left == 100)
    with NodeProcess(tmp_path, OPTIONS) as node:
        write_until(node, (b"timer:row:", b"timer:run:"), lambda left, pages: pages and not left)
        node.start()
        with connect(node.address) as db:
            assert db.get("jobs", "job").payload == b"old"
            assert [one.schedule_ts for one in db.pending("timers")] == times[:100]
            assert db.restore_cancelled("timers", since=times[0] - 2 * DAY_MS).restored == 200
            assert db.count_pending("timers", start=times[50]) == 250
