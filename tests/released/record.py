"""Record what the installed version promises: python -m tests.released.record COMMIT"""

import asyncio
import json
import secrets
import shutil
import socket
import sqlite3
import sys
import tarfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from chronosdb.client import CancelPeriod, Client, Delivery, Event, Guard, Worker, connect, sync
from chronosdb.contrib import outbox
from chronosdb.contrib.outbox.dsn import open_table
from chronosdb.contrib.outbox.relay import Relay
from chronosdb.wal.level_kv import plyvel
from tests.released import data, integrations, jobs, kafka_wire, manual, surface, typescript
from tests.released.compare import Facts, write
from tests.released.data import (
    ERAS,
    ERASED,
    FAR_MS,
    JOBS,
    OVERDUE,
    OVERDUE_EVENTS,
    PAST_MS,
    listed,
    until,
)
from tests.released.integrations import OUTBOX
from tests.released.kafka_wire import Transactional
from tests.released.nodes import (
    KAFKA,
    MACHINES,
    MODULES,
    OWN_HEADERS,
    OWN_SECRET,
    PATIENCE,
    PEER,
    RECEIVER,
    SCRIPTS,
    WEBHOOK_KEY,
    Site,
    absent,
    clear_environment,
    new_site,
    running,
    started,
    wait_for,
    wait_for_end,
)

HERE = Path(__file__).resolve().parent
#: Each one lengthens every check. The layout `machines` has little data, and a history of its own.
LAYOUTS = ("single", "cluster")
RESTORED = ("single",)
#: The feature level of the installed version.
LEVEL = 9
#: The longest that a node accepts: a dedup window, and a retry's delay or an overlap of secrets.
WINDOW_MS = 3660 * 86_400_000
YEAR_S = 366 * 86_400
HEADERS: Facts = {
    "text": "grüß",
    "bin": b"\0\xff",
    "int": -7,
    "float": 0.5,
    "yes": True,
    "no": None,
}
#: What the recorded directories must hold. Only recording knows such names; checking does not.
FILES = ("snapshot", "*.events")
#: For the first life. The format is the same; by default a snapshot needs 5,000 changes.
EARLY_SNAPSHOTS = """
from chronosdb.raft.options import Options
init = Options.__init__
init.__defaults__ = tuple(20 if one == Options().compact_entries else one for one in init.__defaults__)
"""
#: For the second life: a node is killed within 30 s of its last commits, however slow the machine.
LONG_JOURNAL = """
from chronosdb.node.partition.writing import commit_loop
commit_loop._TRIM_S = 86_400
"""
#: For both: an open Kafka transaction, which may last an hour, is still open at every later check.
LONG_TRANSACTIONS = """
from chronosdb.node.partition.writing import producers
def initialize(staging, key, claimed, ms, spare_id, real=producers.initialize):
    return real(staging, key, claimed, ms * 10**6 if ms == 3_600_000 else ms, spare_id)
producers.initialize = initialize
"""
#: For both: the nodes' clocks are ahead by the hours in the first byte of a file.
AHEAD = "ahead"
SETTABLE_CLOCK = f"""
import mmap, os, time
hours = mmap.mmap(os.open({AHEAD!r}, os.O_RDONLY), 1, prot=mmap.PROT_READ)
time.time_ns = lambda real=time.time_ns, hours=hours: real() + hours[0] * 3600 * 10**9
"""
#: The logs must record the wrong time.
NO_HOLD = "--clock-step-hold=0s"
KINDS = """publish fire settle retry group epoch cancel move carry groups atomic relayed
    withdraw failure erase keep start producers hold seal roster clock hide stop loans attempts"""
#: What the compaction keeps of the fired events.
KEPT = ["old-9", "old-10", "old-tombstone", "old-keyless"]
#: The payload of the last events that are compared.
RECENT = "only the journal has this"
#: The ack timeout of the topics that are split under an HTTP worker. A later start waits that long.
LENT_MS = 150_000
#: Beside that worker, it holds two events when the first life ends.
NATIVE_WORKER = """
import socket, sys, time
from chronosdb.client import sync
socket.gethostname = lambda: "shop-2"
with sync.connect(sys.argv[1], token=sys.argv[2]) as db:
    with db.consume("lent-old", group="encoder", mode="keyed") as events:
        with next(events), next(events):
            time.sleep(3600)
"""
#: What each job of the task `pay` is to pay.
CENTS = dict(zip(jobs.PAYMENTS, (1, 0, 2, 3), strict=True))
LARGE_RESULT = "a result of several pages " * 400
#: An exception from code that has no place on any disk.
FAILING = compile(
    "def send(letter):\n    return letter['straße']\n\n"
    "try:\n    send({})\nexcept KeyError as caught:\n    error = caught\n",
    "shop/letters.py",
    "exec",
)


def record_data(folder: Path, layout: str) -> None:
    """Two lives. The first ends in a checkpoint; the second in `kill -9`."""
    admin = f"only-for-recorded-data-{secrets.token_hex(4)}"
    socket.gethostname = lambda: "shop-1"  # Stories name their workers.
    with new_site(layout, token=admin, kafka=True, webhooks=True) as site:
        until_s = int(time.time()) + WINDOW_MS // 1000 - 3600
        given: Facts = {"port": site.port, "ids known until": until_s, "owed": {}, "level": LEVEL}
        given |= {"admin": admin, "tokens": {}, "producers": {}, "restored as": RESTORED}
        given |= {"secrets": {}, "secrets overlap until": int(time.time()) + YEAR_S - 3600}
        given |= {"transactions": [], "tasks": [], "recurring": "nightly"}
        given |= {"cancel ids": {}, "receipts": {}, "splits": {}, "lent": {}}
        (site.folder / AHEAD).write_bytes(b"\0")
        tuning = site.folder / MODULES / "sitecustomize.py"
        tuning.write_text(for_nodes(SETTABLE_CLOCK + EARLY_SNAPSHOTS + LONG_TRANSACTIONS))
        hasty = "--segment-bytes=1MB --checkpoint-interval=1s --erasure-delay=0s"
        with ExitStack() as beyond, running(site, *hasty.split(), NO_HOLD, clean_stop=True):
            asyncio.run(live(site, "old", given))
            given["receipts"] |= job(site, "old")
            given["lent"] |= lent(site, "old")
            beyond.enter_context(native_worker(site))
            if layout == data.BACKED_UP:
                site.chronos("backup", "create", "backup")
        tuning.write_text(for_nodes(SETTABLE_CLOCK + LONG_JOURNAL + LONG_TRANSACTIONS))
        (site.folder / WEBHOOK_KEY).write_text(f"only-for-recorded-data-{secrets.token_hex(16)}")
        beside = [site.folder / name for name in (WEBHOOK_KEY, OUTBOX)]
        with running(site, "--checkpoint-interval=1d", "--lease-grace=1h", NO_HOLD):
            asyncio.run(live(site, "new", given))
            stored = asyncio.run(data.stored(site, given))
            given["receipts"] |= job(site, "new")
            given["lent"] |= lent(site, "new")
            unfinished_split(site)
            due_s = asyncio.run(overdue(site))
            given["transactions"].append(abandoned(site))
            if layout == data.BACKED_UP:
                site.chronos("backup", "create", "backup")
        assert time.time() < due_s, "the machine is too busy to record"
        if layout == data.BACKED_UP:
            pack(folder / "backup.tar.xz", [site.folder / "backup", *beside])
        pack(folder / f"{layout}.tar.xz", [*sorted(site.folder.glob("n?")), *beside])
        files_as_meant(site)
    wait_for("the overdue events", lambda: time.time() > due_s + 5)
    record_answers(folder, layout, given, stored)


def record_answers(folder: Path, layout: str, given: Facts, stored: Facts) -> None:
    """Use a copy of the recorded data, check the answers, and write them down."""
    with data.site_for(layout, given) as copy:
        data.unpack(folder / f"{layout}.tar.xz", copy)
        with running(copy, "--erasure-delay=0s"):
            used = data.used(copy, given)
    as_meant(given, stored, used)
    as_meant_at_level_2(stored, used)
    as_meant_at_level_3(stored, used)
    as_meant_at_level_4(stored, used)
    as_meant_at_level_5(stored, used)
    as_meant_at_level_6(stored, used)
    as_meant_at_level_7(used)
    as_meant_at_level_8(stored)
    as_meant_at_level_9(stored, used)
    splits_as_meant(given, stored, used)
    write(folder / f"{layout}.json", {"given": given, "stored": stored, "used": used})


def record_machines(folder: Path) -> None:
    """A paused restore as two workers begins a cluster. Of the two that join, one loses its disk."""
    with new_site("machines") as site:
        until_s = int(time.time()) + WINDOW_MS // 1000 - 3600
        given: Facts = {"port": site.port, "ids known until": until_s, "level": LEVEL}
        (site.folder / MODULES / "sitecustomize.py").write_text(EARLY_SNAPSHOTS)
        with running(replace(site, layout="single")), sync.connect(site.address()) as db:
            db.create_topic("trimmed", dedup_window_ms=3_600_000, retention_ms=3_600_000)
            db.create_group("trimmed", "reader")
            db.publish("trimmed", "restored", message_id="restored")
            site.chronos("backup", "create", "backup")
        shutil.rmtree(site.folder / "n1")
        workers = replace(site, layout="workers")
        name = f"--cluster-name={MACHINES}"
        site.chronos("backup", "restore", "backup", "--paused", name, *workers.flags()[0])
        with running(workers, name, clean_stop=True):
            pass
        with machine(site, 0), machine(site, 1, KAFKA):
            with machine(site, 2, PEER + 2):
                given["splits"] = asyncio.run(grown(site))
            shutil.rmtree(site.folder / "n3")
            site.chronos("cluster", "replace", "--yes", *site.flags()[2])
            with machine(site, 2):
                site.chronos("cluster", "rebalance")
                stored = asyncio.run(data.stored(site, given))
        wait_for_end(site)
        assert any(site.folder.glob("n1/worker-1/raft/snapshot"))
        assert all(any(site.folder.glob(f"n{n}/worker-2/partitions/*/*.log")) for n in (1, 2))
        pack(folder / "machines.tar.xz", sorted(site.folder.glob("n?")))
    with data.site_for("machines", given) as copy:
        data.unpack(folder / "machines.tar.xz", copy)
        with running(copy, "--erasure-delay=0s"):
            used = data.used(copy, given)
    machines = {"worker-1": "n1", "worker-2": "n1", "n2": "n2", "n2.2": "n2", "n3.1": "n3"}
    assert stored["machines"] == machines, stored["machines"]
    assert stored["their replicas"] == [["n1", "n2", "n3"]] * 4
    assert used["resumed"] == 1
    assert [row[0] for row in used["for the resumed group"]] == ["restored"]
    splits_as_meant(given, stored, used)
    write(folder / "machines.json", {"given": given, "stored": stored, "used": used})


@contextmanager
def machine(site: Site, n: int, new_peer: int = 0) -> Iterator[None]:
    """One machine, ready. It is first admitted, if the place of its peer port is given."""
    if new_peer:
        site.chronos("cluster", "add", f"n{n + 1}={site.address(new_peer)}", "--rack", f"r{n + 1}")
    command = [SCRIPTS / "chronos-node", *site.flags()[n]]
    with (site.folder / f"n{n + 1}.log").open("a+") as log, started(site, command, log) as node:
        wait_for("/ready", lambda: node.poll() is not None or site.page("/ready", n)[0] == 200)
        assert node.poll() is None, Path(log.name).read_text()[-2000:]
        yield


async def grown(site: Site) -> Facts:
    async with asyncio.timeout(PATIENCE), connect(site.address(), **site.login()) as db:
        while sum(one.state == "alive" for one in (await db.cluster.status()).nodes) < 5:
            await asyncio.sleep(0.1)
        await db.cluster.set_replication("trimmed", 3)
        await data.in_sync(db)
        before = await split(db, "old")
        await data.in_sync(db)
        return before


def for_nodes(code: str) -> str:
    return f"import sys\nif 'chronos-node' in sys.orig_argv[1]:\n    exec({code!r})\n"


def as_meant(given: Facts, stored: Facts, used: Facts) -> None:
    """An answer is recorded as a promise, so it had better be right."""
    for group, ids in given["owed"].items():
        assert (got := sorted(used[f"owed to {group}"])) == ids, (group, got, ids)
    assert used["publish bulk"][0] == stored["bulk by offset"]["count"] == len(data.bulk_events())
    assert stored["full count"] == 1
    assert len(used["effects that waited"]) == 6
    assert [used[f"created with {n}"] for n in (2, 3, 4, 9)] == ["accepted"] * 3 + ["conflict"]
    assert [letter["group"] for letter in stored["failed effects"]] == ["(publish)"] * 2
    assert used["next for the ledger"] == "last"
    for era in ERAS:
        assert used[f"publish plain-{era}"]["duplicate"]
        assert used[f"publish transaction {era}"][0]
        assert [row[:2] for row in used[f"keyed {era}"]] == [["2", 2], ["3", 1], ["last-talk", 1]]
        assert [row[0] for row in used[f"retried {era} fax"]] == ["fax", "last-fax"]
        assert [row[0] for row in used[f"retried {era} archive"]].count("fax") == 1
        refused = [name for name in given["tokens"] if stored[f"login {name}"] == "refused"]
        assert [name for name in refused if era in name] == [f"rotated-{era}", f"deleted-{era}"]
        assert stored[f"kafka offsets {era}"] == [[2, f"read in the {era} life"], [0, ""]]
        assert len(used[f"publish kafka {era}"][1]) == 5


def as_meant_at_level_2(stored: Facts, used: Facts) -> None:
    def ids(rows: list[list[object]]) -> list[object]:
        return [row[0] for row in rows]

    assert stored["recent count"] == 2
    assert stored["profiles of user-5"][0]["count"] == 6
    assert [event["message_id"] for event in stored["balances by fired"]][:4] == KEPT
    assert {event["key"] for event in stored["mails by offset"]} == {"b'kept'"}
    assert len(stored["dead mails"]) == 2
    assert not used["holds erased bytes"]
    assert stored["kafka after DeleteRecords"][0] == 4
    assert ids(used["kafka pending in ledger"]) == [f"far-{era}" for era in sorted(ERAS)]
    assert stored["ledger-full count"] == 1
    assert len(used["kafka pending in ledger-full"]) == 3
    assert len(used["ran by celery"]) == 21
    assert len(used["ran by django"]) == 5
    assert used["outbox"] == [15, [[v, "missing", "parked"] for v in ("publish", "reschedule")]]
    assert ids(used["publish outbox"]).count("sent") == 1
    for era in ERAS:
        stories = [stored[f"get letters-{era} {name} in all groups"] for name in data.STORIES]
        states = [one["state"] for story in stories for one in story["groups"]]
        assert states[2::3] == [
            "acked",
            "retrying",
            "dead",
            "acked",
            "withdrawn",
            "waiting",
            "expired",
        ], states
        assert "shop/letters.py" in stories[2]["groups"][2]["failures"][0]["traceback"]
        assert ids(used[f"letters-{era} for post"]) == ["retrying", "waiting"]
        assert ids(used[f"letters-{era} for archive"]) == ["acked", "dead", "retrying", "waiting"]
        assert "withdrawn" not in ids(used[f"letters-{era} for made-now"])
        assert used[f"controls {era}"] == [None, None, list("1234")]
        assert used[f"publish runs {era}"] == ["conflict", True]
        assert used[f"a run expires {era}"] == 10**9
        assert used[f"paused after an edit {era}"] is False
        assert used[f"webhook {era} is signed by"] == {"current": True, "retired": False}
        assert used[f"{data.OVERLAP}{era}"][1]
        assert used[f"publish erased {era}"] == "conflict"
        assert stored[f"kafka committed offset {era}"][0] == len(stored[f"kafka committed {era}"])
        assert [row[3] for row in used[f"kafka after the commit {era}"][1]] == [
            "b'committed'",
            "b'open'",
        ]


def as_meant_at_level_3(stored: Facts, used: Facts) -> None:
    orders = {row[0] for extra in integrations.TOPICS for row in used[f"ran by {extra}"]}
    assert {"nightly", "nightly-1", "nightly-2", "committed-celery"} <= orders, orders
    assert used["outbox of celery"][1] == ["celery"]
    assert [sorted(row[2]) for row in used["outbox of celery"][0]] == [["send_id", "task"]]
    assert [row[0] for row in used["parcels"]] == ["first", "kept-new", "kept-old"]
    assert used["webhook old"][2]["x-shop"] == OWN_HEADERS["X-Shop"]
    for topic, era in ((f"holds-{era}", era) for era in ERAS):
        assert stored[f"get {topic} stopped in a group"]["groups"][0]["state"] == "withdrawn"
        assert used[f"{topic} is deleted"] == "conflict"
        assert used[f"{topic} for a group"] == []
        result, rows = used[f"publish restored {era}"]
        assert result["restored"] == 1, result
        assert result["replaced"] == 1, result
        assert result["id_in_use"] == 1, result
        assert [row[0] for row in rows] == ["by mistake", "replaced", "restored"]


def as_meant_at_level_4(stored: Facts, used: Facts) -> None:
    orders = {row[0] for row in used["ran by celery"]}
    assert {"twin-1", "twin-2", "tenant-old", "tenant-new"} <= orders, orders
    assert "dropped-2" not in orders
    assert used["ran by celery, waiting"] == [
        ["b'acme'", f"celery_shop.{task}", FAR_MS + later_ms]
        for task, later_ms in (("remind", 0), ("bill", 3_600_000))
        for _ in ERAS
    ]
    assert used["ran by django, recurring"] == [["django.kept", True], ["django.nightly", True]]
    assert used["layout of the outbox's queue"] == [2, "fair"]
    assert used["bursts of the outbox"] == [["debounced", "b'2'", True], ["kept", "b'1'", False]]
    limits = [[one["key_rate"], one["key_concurrency"]] for one in stored["webhooks"]]
    assert limits.count([0.5, 2]) == len(ERAS), limits
    for era in ERAS:
        for group in ("one-at-a-time", "seldom"):
            assert used[f"quota {era} {group}"] == [["acme-1", "zeta-1"], None]
        assert 0 < used[f"{data.DEADLINE}{era}"] / 1000 - time.time() < YEAR_S
        (kept, called), posted, pending = used[f"publish bursts {era}"]
        assert kept["offset"] == 2
        assert called["offset"] == 3
        assert posted == 4
        assert pending == 2
        assert used[f"bursts that waited {era}"] == [
            ["debounced", "b'2'", True],
            ["first", "b'1'", False],
            ["last", "b'2'", False],
        ]
        assert used[f"publish undone {era}"] == [1, 2, ["by mistake"]]
        assert used[f"publish moved runs {era}"] == ["conflict", True]
        before, wrong, after = (one["published_ts"] for one in stored[f"clocked-{era} by offset"])
        assert before < after < wrong - 1_800_000
        assert used[f"on time {era}"]
        assert stored[f"clocked-{era} with that start"] == ["after"]
        assert not used[f"job {era} runs again"]


def as_meant_at_level_5(stored: Facts, used: Facts) -> None:
    assert {"own-clock-1", "own-clock-2"} <= {row[0] for row in used["ran by celery"]}
    assert [meta["task"] for _, meta in used["ran by celery, routed"]] == ["celery_shop.bill"]
    assert used["publish outbox until started"] == [["replaced", "b'2'"]]
    assert stored["a cancelled split"] == ["failed", 1, 2]
    assert [row[2] for row in used["trimmed-split fired"]] == [1, 0, 0, 1, 0, 1]
    pending, owed = used["an interrupted split"]
    assert [row[1] for row in pending if row[0] != "keyless"] == [0, 3, 0, 3, 2, 1]
    assert len(owed) == len(set(owed)) == 13
    for era in ERAS:
        outcome, kept, offset, left = used[f"publish reindex-{era}"]
        assert outcome == "cancelled", (outcome, kept)
        assert kept["state"] == "fired", (outcome, kept)
        assert offset == 6, (outcome, kept)
        assert left == [["kept", 1, "b'1'"], ["superseded", 1, "b'2'"]], left
        assert [row[0] for row in used[f"publish reindex-{era}-full"]] == [
            "first",
            "last",
            "replaced",
        ]
        graces = [one["controls"]["reconnect_grace_ms"] for one in stored[f"texts-{era} groups"]]
        assert graces == [2500, None, 2500], graces


def as_meant_at_level_6(stored: Facts, used: Facts) -> None:
    assert len(stored["packed by offset"]) == 24
    assert stored["packed count"] == 12
    assert len(used["packed for a new group"]) == 20
    assert not used["a packed segment holds erased bytes"]
    for era in ERAS:
        for name, state in (("stopped", "stopped"), ("finished", "acked")):
            archive, encoder = stored[f"get stops-{era} {name} in all groups"]["groups"]
            assert archive["state"] == "withdrawn", encoder
            assert encoder["state"] == state, encoder
            assert encoder["stop_ts"]
            assert encoder["stopped_by"] == "admin"
        owed = ["ann-2", "bob-2", "eve-2", "joe-1", "joe-2", "kim-2", "max-2"]
        assert used[f"lent-{era} for its group"] == [1, owed], used[f"lent-{era} for its group"]
        assert not used[f"the moved job of lent-{era} runs again"]
        states = [[state, user] for state, _, user in used[f"get lent-{era} at last"]]
        acked = ["acked", None]
        stopped = ["stopped", "admin"]
        assert states == [acked, acked, stopped, acked, stopped, acked], states
        assert stored[f"forwarded-{era} count"] == 2
        assert used[f"publish kafka forwarded-{era}"] == 3
        rows, letters = used[f"publish forwarded-{era}"]
        assert [row[:2] for row in rows] == [["arrived", 1], ["before", 1], ["waited", 1]], rows
        assert not letters


def as_meant_at_level_7(used: Facts) -> None:
    for era in ERAS:
        assert used[f"publish kafka {era} with used numbers"] == ["b'three'", "b'four'"]


def as_meant_at_level_8(stored: Facts) -> None:
    for era in ERAS:
        stories = (stored[f"get reports-{era} {name} in all groups"] for name in data.REPORTED)
        outcomes = [story["groups"][0] for story in stories]
        assert [one["ended_as"] for one in outcomes] == list(data.REPORTED), outcomes
        for one in outcomes:
            assert [attempt["ended_as"] for attempt in one["attempts"]] == [
                "nacked",
                one["ended_as"],
            ]
        assert "shop/letters.py" in outcomes[1]["failures"][-1]["traceback"]
        assert [one["message_id"] for one in stored[f"reports-{era} of a task"]] == ["later"]


def as_meant_at_level_9(stored: Facts, used: Facts) -> None:
    for era in ERAS:
        statuses = {name: name for name in jobs.REPORTED} | jobs.OTHERS
        ends = {name: stored[f"get results-{era} {name} in a group"] for name in statuses}
        if era == "new":
            del statuses["lost"]
        assert {name: end[0] for name, end in ends.items() if end} == statuses, ends
        assert ends["succeeded"][1] == ends["committed"][1] == jobs.RESULT
        assert ends["large"][1] == LARGE_RESULT
        assert ends["failed"][2] == ["it has failed"]
        failures = sorted({"failed", "lost"} & statuses.keys())
        assert stored[f"results-{era} failed in a group"] == failures
        assert used[f"get waited {era}"] == jobs.RESULT
        payments = [stored[f"get payment {era} {name} in a group"] for name in jobs.PAYMENTS]
        assert [state for state, _, _ in payments] == list(jobs.PAYMENTS.values()), payments
        receipts = [repr(jobs.Receipt(jobs.order(n), [name])) for name, n in CENTS.items()]
        paid, refused, *waited = used[f"get payments {era}"]
        assert payments[0][1] == paid == receipts[0]
        assert refused == ["failed", payments[1][2]]
        assert waited == receipts[2:]
        assert stored[f"get thanks {era} in a group"] == "thank you for 1"
        assert used[f"publish payment {era}"]
        assert used[f"unpaid {era}"] == [repr(jobs.order(0)), ["refused"]]
        assert used[f"schedule of a task {era}"] == ["0 3 * * *", "Europe/Berlin", True]


def splits_as_meant(given: Facts, stored: Facts, used: Facts) -> None:
    owed = [
        "ann-2",
        "ann-3",
        "bob-2",
        "bob-3",
        "eve-2",
        "eve-1",
        "joe-1",
        "joe-2",
        "kim-1",
        "kim-2",
        "max-2",
        "max-1",
    ]
    for topic in given["splits"]:
        count = used[f"{topic} with its first count"]
        assert count == (4 if topic.endswith("old") else 2)
        partitions = [row[0] for row in stored[f"get all of {topic}"]]
        assert partitions[:6] == [one % count for one in (0, 3, 0, 3, 2, 1)], partitions
        assert len(stored[f"{topic} by offset"]) == len(partitions) + 2
        assert stored[f"get {topic} in a group"][::2] == ["acked", "retrying", "dead"]
        assert len(used[f"{topic} behind a token"]) >= len(partitions) - 3
        rows, restored, pending = used[f"publish {topic}"]
        assert all(row[2] for row in rows)
        assert restored == 2
        assert pending == 7
        assert used[f"{topic} retried"] == [2, 2]
        assert [row[0] for row in used[f"{topic} for post"]] == owed, used[f"{topic} for post"]
        assert len(used[f"{topic} for archive"]) == 14
        assert not used[f"a copy of {topic} holds erased bytes"]


def files_as_meant(site: Site) -> None:
    """What no client can see. This opens the views, so it comes after packing."""
    logs = {segment.parent for segment in site.folder.glob("n1/partitions/*/*.log")}
    records = [json.loads(line) for log in logs for line in site.run("log", "dump", str(log))[1]]
    parts = [part for record in records for part in (record, *record.get("parts", ()))]
    assert set(KINDS.split()) <= (kinds := {part["kind"] for part in parts}), kinds
    assert any(one.get("reason") == "stopped" for one in parts)
    assert any(one.get("result_bytes") for one in parts)
    assert any(one["kind"] == "erase" and one["waiting"] for one in parts)
    # Nodes that stop together have no majority left to log their leases.
    assert site.layout == "cluster" or any(one.get("leased") for one in parts)
    assert any(site.folder.glob("n?/clock"))
    paced = [one["leased"] for one in parts if one["kind"] == "roster" and one["group"] == "rated"]
    assert site.layout == "cluster" or [] in paced, paced
    mixed = [one for one in parts if one.get("leased") and len(one["added"]) > 1]
    assert site.layout == "cluster" or mixed
    assert any(one["kind"] == "loans" and one["lent"] for one in parts)
    assert {"acked", "failed"} <= {end["how"] for one in parts for end in one.get("ends", ())}
    for topic, count in (("split-old", 1), ("packed", 1), ("trimmed-split", 0)):
        assert copies(site, topic) == count * len(site.flags()), topic
    assert beginning(site, b"CHRP")
    assert beginning(site, b"CHREVS01")
    recent = [path for path in data.holding(site, RECENT + " new") if path.suffix == ".log"]
    assert sorted(path.parent for path in recent) == sorted(site.folder.glob("n?/journal")), recent
    assert not data.holding(site, ERASED + "old")
    assert data.holding(site, ERASED + "new")
    for views in site.folder.glob("n?/views"):
        with plyvel.DB(str(views)) as store:
            for name in (b"key:row:", b"timer:run:"):
                assert any(name in key for key in store.iterator(include_value=False)), views


def pack(path: Path, folders: list[Path]) -> None:
    with tarfile.open(path, "w:xz") as archive:
        for folder in folders:
            archive.add(folder, folder.name, filter=anonymous)


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Without owner and time, and without LevelDB's diary."""
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return None if Path(member.name).stem == "LOG" else member


async def live(site: Site, era: str, given: Facts) -> None:
    # A client that has read a wrong clock counts relative times from it for a while.
    async with asyncio.timeout(PATIENCE), connect(site.address(), **site.login()) as db:
        await data.in_sync(db)
        await clocked(db, site, era)
    async with asyncio.timeout(1800), connect(site.address(), **site.login()) as db:
        fired = await events(db, era)
        given["owed"] = {group: sorted(ids + fired) for group, ids in given["owed"].items()}
        given["owed"][f"billing-{era}"] = await groups(db, era)
        given["token"] = (await listed(db.replay("orders", by="published")))[9].token.hex()
        await dead_letters(db, era)
        await schedules(db, era)
        await db.create_topic(f"deleted-{era}")
        await db.publish(f"deleted-{era}", b"gone", at=FAR_MS)
        await db.delete_topic(f"deleted-{era}")
        for work in (compacted, profiles, transactions, replaced, keyed, retried, updated, bulk):
            await work(db, era)
        for work in (erased, parcels, stories, holds, controls, runs):
            await work(db, era)
        for work in (quotas, bursts):
            await work(db, site, era)
        await moved(db, era)
        given["cancel ids"][era] = await seats(db, era)
        given["splits"] |= await split(db, era)
        await superseded(db, era)
        await stops(db, era)
        await reports(db, era)
        await statuses(db, site, era)
        await typed_tasks(db, era)
        await forwarded(db, site, era)
        await delayed(db, era)
        given["secrets"][era] = await webhooks(db, site, era)
        given["tokens"] |= await users(db, site, era)
        await db.create_topic("feed", 2, dedup_window_ms=WINDOW_MS)
        given["producers"][era] = await asyncio.to_thread(kafka, site, era)
        given["transactions"].append(await kafka_transactions(db, site, era))
        await asyncio.to_thread(kafka_topic, site, era)
        await asyncio.to_thread(tasks, site, era, given)
        if era == "old":
            await long_life(db, site)
            await other_splits(db, site)
            await packed(db, site)
            await rated(db)
        else:
            await asyncio.to_thread(outbox_rows, site, given)
        await db.create_topic(f"jobs-{era}", dedup_window_ms=WINDOW_MS)
        await db.create_topic("recent", dedup_window_ms=WINDOW_MS)
        await db.publish("recent", f"{RECENT} {era}", at=FAR_MS, acks="all")
        await asyncio.sleep(4)  # until short retries are due, and the short schedule is over


async def events(db: Client, era: str) -> list[str]:
    """Events in every state; returns the ids of those that groups get."""
    await db.create_topic("orders", 3, dedup_window_ms=WINDOW_MS, backoff_ms=3000)
    batch = [
        Event(
            payload=f"{state} {n}".encode() + bytes(range(256)) * (n == 5),
            message_id=f"{state}-{era}-{n}",
            schedule_ts=due_ms + n * 60_000,
            key=b"key-%d" % (n % 5) if n % 2 else None,
            meta=HEADERS if n % 3 == 0 else {},
            expires_ts=FAR_MS + 10**11 if n % 4 == 0 else None,
        )
        for state, due_ms in (("due", PAST_MS), ("far", FAR_MS))
        for n in range(10)
    ]
    await db.publish_many("orders", batch)
    await db.publish("orders", b"", message_id=f"plain-{era}")
    await db.publish("orders", b"late", message_id=f"expired-{era}", expires_after=0.5)
    for n, at in ((0, FAR_MS + 10**10), (1, FAR_MS + 1), (2, None), (3, FAR_MS + 2)):
        await db.reschedule("orders", f"far-{era}-{n}", at=at)
    for n in (3, 4):
        await db.cancel("orders", f"far-{era}-{n}")
    if era == "new":  # the tail also changes what the checkpoint has
        await db.cancel("orders", "far-old-6")
        await db.reschedule("orders", "far-old-7", at=FAR_MS + 3)
    await asyncio.sleep(1)
    return [f"plain-{era}", f"far-{era}-2", *(f"due-{era}-{n}" for n in range(10))]


async def groups(db: Client, era: str) -> list[str]:
    """A group with gaps and retries, one reset, one deleted; returns what the first is owed."""
    fired = [one async for one in db.replay("orders", by="fired") if one.payload != b"late"]
    async with db.consume("orders", group=f"billing-{era}", mode="shared") as deliveries:
        got = [await anext(deliveries) for _ in fired]
        for event in got[0::2]:
            await event.ack()
        await got[1].nack(reason="after the back-off")
        for event in got[3::2]:
            await event.nack(delay=3, reason="soon again")
    for group in (f"reset-{era}", f"deleted-{era}"):
        async with db.consume("orders", group=group) as deliveries:
            await (await anext(deliveries)).ack()
    await asyncio.sleep(1)
    await db.reset_group("orders", f"reset-{era}", to="latest", force=True)
    await db.delete_group("orders", f"deleted-{era}")
    return sorted(event.message_id for event in got[1::2])


async def dead_letters(db: Client, era: str) -> None:
    """Four: one is purged, one redriven."""
    await db.create_topic("calls", 2, max_attempts=1, dedup_window_ms=WINDOW_MS)
    async with db.consume("calls", group="phone") as deliveries:
        for name in (f"call-{era}-{n}" for n in range(4)):
            await db.publish("calls", b"ring", message_id=name, key=name.encode(), meta=HEADERS)
            await (await anext(deliveries)).nack(reason="nobody answers")
            while not await db.dlq.inspect("calls", name):
                await asyncio.sleep(0.05)
        await db.dlq.purge("calls", ids=[f"call-{era}-0"])
        await db.dlq.redrive("calls", ids=[f"call-{era}-1"])
        await (await anext(deliveries)).ack()


async def schedules(db: Client, era: str) -> None:
    """None occurs from now until 2090, and no answer depends on a country's summer time."""
    await db.create_topic("ticks", dedup_window_ms=WINDOW_MS)
    put = db.schedules.put
    await put(f"weekly-{era}", "ticks", b"w", cron="30 8 * * MON", tz="Etc/GMT-2", start=FAR_MS)
    await put(f"hourly-{era}", "ticks", b"h", every=3600, start=FAR_MS, jitter=5, catch_up=60)
    await put(f"over-{era}", "ticks", b"o", every=1, end=int(time.time() * 1000) + 2500, key=b"k")
    rule: Facts = {"cron": "0 2 1 1 *", "tz": "Europe/Berlin", "gap": "shift", "fold": "both"}
    for name in (f"paused-{era}", f"deleted-{era}"):
        await put(name, "ticks", b"p", meta=HEADERS, catch_up="latest", **rule)
        await db.schedules.pause(name)
    await db.schedules.resume(f"deleted-{era}")
    await db.schedules.delete(f"deleted-{era}")


async def transactions(db: Client, era: str) -> None:
    """Effects of every verb: local, relayed, impossible, and waiting for a topic that is full."""
    await db.create_topic("payments", dedup_window_ms=WINDOW_MS)
    await db.create_topic("receipts", 3, dedup_window_ms=WINDOW_MS)
    await db.create_topic("full", max_pending=1, dedup_window_ms=WINDOW_MS)
    await db.publish("full", b"", message_id="first", at=FAR_MS)
    for name in ("cancelled", "moved", "taken"):
        await db.publish("receipts", b"", message_id=f"{name}-{era}", at=FAR_MS)
    await db.publish("payments", b"", message_id=f"paid-{era}")
    # With `replace`, an effect that is applied twice shows as two events.
    again: Facts = {"at": FAR_MS, "meta": HEADERS, "replace": True}
    async with db.consume("payments", group="ledger") as deliveries:  # noqa: SIM117
        async with (await anext(deliveries)).transaction() as tx:
            tx.publish("payments", b"local", message_id=f"local-{era}", at=FAR_MS)
            tx.publish("receipts", b"relayed", message_id=f"relayed-{era}", **again)
            tx.publish("receipts", b"other content", message_id=f"taken-{era}", at=FAR_MS)
            tx.cancel("receipts", f"cancelled-{era}")
            tx.reschedule("receipts", f"moved-{era}", at=FAR_MS + 5)
            tx.publish("full", b"with an ack", message_id=f"acked-{era}", **again)
    async with db.transaction(id=f"checkout-{era}") as tx:
        tx.publish("receipts", b"alone", message_id=f"alone-{era}", key=b"k")
        tx.publish("full", b"alone", message_id=f"alone-{era}", **again)
    await until(lambda: db.dlq.inspect("receipts", f"taken-{era}"))


async def replaced(db: Client, era: str) -> None:
    await db.create_topic("carts", 2, dedup_window_ms=WINDOW_MS)
    for state in ("pending", "fired", "cancelled"):
        name = f"{state}-{era}"
        await db.publish("carts", b"1", message_id=name, at=None if state == "fired" else FAR_MS)
        if state == "cancelled":
            await db.cancel("carts", name)
        await db.publish("carts", b"2", message_id=name, at=FAR_MS + 1, replace=True)
    if era == "new":
        await db.publish("carts", b"again", message_id="fired-old", at=FAR_MS + 2, replace=True)


async def keyed(db: Client, era: str) -> None:
    """A key whose second event waits for a retry, and its third for the second."""
    await db.create_topic(f"chats-{era}", dedup_window_ms=WINDOW_MS)
    for name in "123":
        await db.publish(f"chats-{era}", name, message_id=name, key=b"a")
    async with db.consume(f"chats-{era}", group="talk", mode="keyed") as deliveries:
        await (await anext(deliveries)).ack()
        await (await anext(deliveries)).nack(delay=3, reason="soon again")


async def retried(db: Client, era: str) -> None:
    """A dead letter that was sent back to one of two groups, and is not delivered yet."""
    topic = f"faxes-{era}"
    await db.create_topic(topic, dedup_window_ms=WINDOW_MS)
    async with db.consume(topic, group="archive"):
        pass
    await db.publish(topic, b"page", message_id="fax", key=b"k", meta=HEADERS)
    async with db.consume(topic, group="fax") as deliveries:
        await (await anext(deliveries)).dead_letter("no paper")
    await until(lambda: db.dlq.inspect(topic, "fax"))
    assert await db.dlq.retry(topic) == 1


async def updated(db: Client, era: str) -> None:
    await db.create_topic("updated", max_attempts=2)
    await db.update_topic("updated", max_attempts=3 + ERAS.index(era))
    if era == "new":
        await db.update_topic("updated", backoff_ms=7, acks="all")
        await db.update_topic("updated", reset=["backoff_ms"])


async def bulk(db: Client, era: str) -> None:
    """In the first life a checkpoint follows each batch, so that dedup tables are merged."""
    await db.create_topic("bulk", 2, dedup_window_ms=WINDOW_MS)
    await db.create_topic(OVERDUE, dedup_window_ms=WINDOW_MS)
    events = data.bulk_events()
    for first in range(0, 3500, 500) if era == "old" else [3500]:
        await db.publish_many("bulk", events[first : first + 500])
        await db.cancel("bulk", f"bulk-{first // 6 * 3 + 1}")
        await db.reschedule("bulk", f"bulk-{first // 6 * 3 + 2}", at=FAR_MS + first)
        await asyncio.sleep(1.5)


async def overdue(site: Site) -> float:
    """Events that come due, in no order, after the nodes' end; returns the first due time."""
    due_ms = int(time.time() * 1000) + 90_000
    events = [
        Event(payload=b"late %d" % n, message_id=f"late-{n}", schedule_ts=due_ms + n * 77 % 200)
        for n in range(OVERDUE_EVENTS)
    ]
    async with connect(site.address(), **site.login()) as db:
        await db.publish_many(OVERDUE, [*events, Event(payload=b"", schedule_ts=FAR_MS)])
    await asyncio.sleep(2)  # until they are indexed
    return due_ms / 1000


async def users(db: Client, site: Site, era: str) -> dict[str, str]:
    """Returns tokens, by a name that says what became of them. They open this data alone."""
    auth = db.auth
    tokens = {}
    await auth.put_role(f"readers-{era}", ["read:orders", "consume:calls/phone*"])
    await auth.put_role(f"deleted-{era}", ["operate"])
    await auth.delete_role(f"deleted-{era}")
    for name in ("shop", "planner", "graced", "rotated", "deleted"):
        grants = [f"role:readers-{era}", "publish:ticks", "administer:ticks", "describe:cha*"]
        tokens[f"{name}-{era}"] = (await auth.create_user(f"{name}-{era}", grants)).token
    await auth.create_user(f"certified-{era}", ["operate"], certificate=f"{era}.example")
    await auth.update_user(f"shop-{era}", max_connections=50, publish_rate=1000)
    await auth.grant(f"shop-{era}", "change:carts")
    await auth.revoke(f"shop-{era}", "describe:cha*")
    for name, grace in ((f"graced-{era}", "36000d"), (f"rotated-{era}", 0)):
        issued = await auth.rotate_token(name, grace=grace, expires_after="36500d")
        tokens[f"{name}, second"] = issued.token
    await auth.delete_user(f"deleted-{era}")
    async with connect(site.address(), **site.login() | {"token": tokens[f"planner-{era}"]}) as own:
        await own.schedules.put(f"owned-{era}", "ticks", b"", every=3600, start=FAR_MS, paused=True)
        await own.schedules.resume(f"owned-{era}")
    return tokens


def kafka(site: Site, era: str) -> list[object]:
    """A producer and a group; returns the producer's id, its next sequence and its last batch."""
    producer = kafka_wire.new_producer(site)
    partition = ERAS.index(era)
    far = ("chronos-schedule-ts", b"%d" % FAR_MS)
    first: list[kafka_wire.Record] = [
        (b"k", b"later", [far, ("chronos-event-id", f"later-{era}".encode())]),
        (b"", None, [("twice", b"1"), ("twice", b"\xff")]),
        (None, b"no key", []),
    ]
    last = kafka_wire.batch(producer, 3, [(b"k", b"one", [("h", b"v")]), (b"k", b"two", [])])
    for records in (kafka_wire.batch(producer, 0, first), last):
        kafka_wire.produce(site, "feed", partition, records)
    kafka_wire.commit(site, f"kafka-{era}", "feed", 0, 3, "")
    kafka_wire.commit(site, f"kafka-{era}", "feed", 0, 2, f"read in the {era} life")
    kafka_wire.commit(site, f"kafka-{era}", "feed", 1, 0, "")
    return [producer, 5, last.hex()]


async def kafka_transactions(db: Client, site: Site, era: str) -> Transactional:
    """Committed, aborted, committed for a topic that is full, and open. Returns the last."""
    await db.create_topic("ledger", 2, dedup_window_ms=WINDOW_MS)
    await db.create_topic("ledger-full", max_pending=1, dedup_window_ms=WINDOW_MS)
    await db.publish("ledger-full", b"", message_id="first", at=FAR_MS)
    partition = ERAS.index(era)

    def far(name: str) -> kafka_wire.Record:
        headers = [("chronos-event-id", f"{name}-{era}"), ("chronos-schedule-ts", f"{FAR_MS}")]
        return b"k", name.encode(), [(header, text.encode()) for header, text in headers]

    def write() -> Transactional:
        one, two, three, four = (
            Transactional.new(site, f"{name}-{era}", 3_600_000)
            for name in ("committed", "aborted", "waiting", "open")
        )
        one.send(site, "ledger", partition, [(b"k", b"committed", []), far("cancelled")])
        one.send_offset(site, f"etl-{era}", "feed", 1)
        two.send(site, "ledger", partition, [(b"k", b"aborted", []), far("aborted")])
        three.send(site, "ledger-full", 0, [far("waiting")])
        assert all(p.end(site, commit=p is not two) for p in (one, two, three))
        wait_for("a commit", lambda: kafka_wire.committed(site, f"etl-{era}", "feed", 0)[0] == 1)
        cancel = b"k", None, [("chronos-event-id", f"cancelled-{era}".encode())]
        four.send(site, "ledger", partition, [cancel, far("far"), (b"k", b"open", [("h", b"v")])])
        four.send_offset(site, f"etl-{era}", "feed", 2)
        return four

    return await asyncio.to_thread(write)


def abandoned(site: Site) -> Transactional:
    """An open transaction whose time runs out after the nodes' end."""
    producer = Transactional.new(site, "abandoned", 90_000)
    producer.send(site, "ledger", 0, [(b"k", b"abandoned", [])])
    return producer


def kafka_topic(site: Site, era: str) -> None:
    """Configs with and without effect, and deleted records."""
    if era == "old":
        configs = {"message.timestamp.type": "LogAppendTime", "retention.ms": "-1"}
        configs |= {"compression.type": "zstd", "min.cleanable.dirty.ratio": "0.25"}
        kafka_wire.create_topic(site, "stamped", configs)
    records: list[kafka_wire.Record] = [(None, f"{era} {n}".encode(), []) for n in range(3)]
    kafka_wire.produce(
        site, "stamped", 0, kafka_wire.batch(kafka_wire.new_producer(site), 0, records)
    )
    kafka_wire.delete_records(site, "stamped", 0, 1 + 3 * ERAS.index(era))


async def compacted(db: Client, era: str) -> None:
    """`long_life` waits for the compaction, and then widens the window so that no other follows."""
    await db.create_topic(
        "balances", cleanup="compact", dedup_window_ms=1000, tombstone_ms=WINDOW_MS
    )
    batch = [
        Event(payload=b"%d" % n, message_id=f"{era}-{n}", key=b"account-%d" % (n % 3), meta=HEADERS)
        for n in range(11)
    ]
    batch += [
        Event(payload=b"", message_id=f"{era}-tombstone", key=b"account-2"),
        Event(payload=b"no key", message_id=f"{era}-keyless"),
        Event(payload=b"later", message_id=f"{era}-far", key=b"account-1", schedule_ts=FAR_MS),
    ]
    await db.publish_many("balances", batch if era == "old" else batch[9:])


async def profiles(db: Client, era: str) -> None:
    """The key index is written once 1 MiB of a log is not in it: in the first life only."""
    await db.create_topic("profiles", dedup_window_ms=WINDOW_MS)
    for n in range(60 if era == "old" else 13):
        payload = bytes([n]) * (25_000 if era == "old" else 100)
        await db.publish(
            "profiles",
            payload,
            key=f"user-{n % (12 + ERAS.index(era))}",
            at=FAR_MS if n % 5 else None,
        )


async def erased(db: Client, era: str) -> None:
    """Each life erases the key of its name. Only the first lasts until the bytes are gone."""
    await db.create_topic("mails", 2, dedup_window_ms=WINDOW_MS)
    async with db.consume("mails", group="mailer", mode="shared") as deliveries:
        for key in (*ERAS[ERAS.index(era) :], "kept"):
            text = "kept" if key == "kept" else ERASED + key
            content: Facts = {"payload": text, "key": key, "meta": {"to": text}}
            await db.publish("mails", message_id=f"a-{key}-{era}", **content)
            await (await anext(deliveries)).dead_letter(text)
            await until(partial(db.dlq.inspect, "mails", f"a-{key}-{era}"))
            await db.publish("mails", message_id=f"b-{key}-{era}", at=FAR_MS, **content)
            async with db.transaction() as tx:
                tx.publish("mails", message_id=f"c-{key}-{era}", at=FAR_MS, **content)
            await until(partial(db.get, "mails", f"c-{key}-{era}"))
    assert (await db.erase("mails", key=era)).dead_letters == 1 + ERAS.index(era)
    while era == "old" and not (await db.erasure_status("mails")).done:
        await asyncio.sleep(0.1)


async def parcels(db: Client, era: str) -> None:
    """Effects that wait for a full topic, of which one is erased."""
    await db.create_topic("parcels", max_pending=1, dedup_window_ms=WINDOW_MS)
    await db.publish("parcels", b"", message_id="first", at=FAR_MS)
    async with db.transaction() as tx:
        tx.publish("parcels", ERASED + era, message_id=f"erased-{era}", key=era, at=FAR_MS)
        tx.publish("parcels", "kept", message_id=f"kept-{era}", key="kept", at=FAR_MS)
    await db.erase("parcels", key=era)
    while era == "old" and not (await db.erasure_status("parcels")).done:
        await asyncio.sleep(0.1)


async def holds(db: Client, era: str) -> None:
    """A protected topic with cancels of every kind, one of them undone, and a stopped retry."""
    topic = f"holds-{era}"
    await db.create_topic(topic, protected=True, dedup_window_ms=WINDOW_MS)
    for name in ("on purpose", "by mistake", "replaced", "restored"):
        event: Facts = {"message_id": name, "key": name, "meta": HEADERS, "at": FAR_MS}
        await db.publish(topic, name, **event)
        await asyncio.sleep(0.01)  # so that each cancel has its own time
        if name == "replaced":
            await db.publish(topic, "second", replace=True, **event)
        else:
            await db.cancel(topic, name)
    assert (await db.restore_cancelled(topic, key="restored")).restored == 1
    async with db.consume(topic, group="seats", mode="shared") as deliveries:
        await db.publish(topic, b"", message_id="stopped")
        await (await anext(deliveries)).nack(60, "due before the first check")
    assert (await db.cancel(topic, "stopped", retries=True)).outcome == "partly_cancelled"


async def stories(db: Client, era: str) -> None:
    """Every outcome, for the group `post`. `archive` has started nothing, and `late` began later."""
    topic = f"letters-{era}"
    scope = {}
    exec(FAILING, scope)
    error = scope["error"]
    await db.create_topic(topic, dedup_window_ms=WINDOW_MS)
    await db.create_group(topic, "archive")
    async with db.consume(topic, group="post", mode="shared") as deliveries:

        async def first(name: str) -> Delivery:
            await db.publish(topic, name, message_id=name, key="ann")
            return await anext(deliveries)

        await (await first("acked")).nack(0, error=error)
        await (await anext(deliveries)).ack()
        await (await first("retrying")).nack(0, "not yet", counts=False)
        await (await anext(deliveries)).nack(YEAR_S, "much later", error=error)
        await (await first("dead")).dead_letter("no address", error=error)
        await (await first("partly-withdrawn")).ack()
    await until(lambda: db.dlq.inspect(topic, "dead"))
    for name in data.STORIES[4:]:
        await db.publish(
            topic, name, message_id=name, expires_after=1 if name == "expired" else None
        )
    for name, outcome in (("partly-withdrawn", "partly_cancelled"), ("withdrawn", "cancelled")):
        assert (await db.cancel(topic, name, queued=True)).outcome == outcome
    await db.create_group(topic, "late", start="latest")


async def controls(db: Client, era: str) -> None:
    """A fair group with every control, one whose controls were removed, and a worker's rate."""
    topic = f"texts-{era}"
    worker = Worker()
    await db.create_topic(topic, dedup_window_ms=WINDOW_MS)
    worker.handler(topic, group="paced", group_rate=2.5)(lambda _event: None)
    async with worker.running(db):
        pass
    policy = {"ack_timeout_ms": 500_000, "backoff_ms": 7, "backoff_max_ms": 9, "max_attempts": 1}
    policy |= {"reconnect_grace_ms": 2500}
    for group, mode in (("sms", "fair"), ("freed", None)):
        await db.create_group(topic, group, mode=mode)
        await db.update_group(topic, group, rate=500.5, concurrency=1, **policy)
        await db.pause_group(topic, group, reason="the provider is down")
    await db.update_group(topic, "freed", rate=None, reset=["concurrency", "backoff_ms"])
    await db.resume_group(topic, "freed")
    for name, key in zip("1234", "aaab", strict=True):
        await db.publish(topic, name, message_id=name, key=key)


async def runs(db: Client, era: str) -> None:
    """Schedules with an unfinished run, with an expiry, and paused by their definition."""
    topic = f"runs-{era}"
    rule = {"every": 3600, "start": FAR_MS}
    await db.create_topic(topic, 2, dedup_window_ms=WINDOW_MS)
    await db.create_group(topic, "runner")
    await db.schedules.put(f"alone-{era}", topic, b"a", overlap="skip", **rule)
    await db.schedules.trigger(f"alone-{era}")
    await db.schedules.put(f"expiring-{era}", topic, b"e", expires_after=10**6, **rule)
    await db.schedules.put(f"both-{era}", topic, b"b", expires_after=1.5, overlap="skip", **rule)
    await db.schedules.put(f"draft-{era}", topic, b"d", paused=True, **rule)


async def webhooks(db: Client, site: Site, era: str) -> dict[str, str]:
    """A paused one with an event, and a deleted one; returns the secrets of the first.

    In the first life it has its user's headers, and its user's secret beside a generated one.
    """
    topic = f"hooks-{era}"
    url = f"http://{site.address(RECEIVER)}/{era}"
    await db.create_topic(topic, 2, dedup_window_ms=WINDOW_MS)
    await db.webhooks.create(topic, "deleted", url)
    await db.webhooks.delete(topic, "deleted", keep_group=True)
    headers, own = (OWN_HEADERS, OWN_SECRET) if era == "old" else (None, None)
    options: Facts = {"mode": "keyed", "rate": 50, "timeout": "4m", "headers": headers}
    found = {"retired": (await db.webhooks.create(topic, "billing", url, **options)).secret}
    for name, overlap, secret in (("earlier", 0, None), ("current", YEAR_S, own)):
        issued = await db.webhooks.rotate(topic, "billing", overlap=overlap, secret=secret)
        found[name] = issued.secret
    await db.webhooks.update(topic, "billing", url=f"{url}?due=1", concurrency=3, backoff="2s")
    await db.pause_group(topic, "billing", reason="the endpoint is moving")
    await db.publish(topic, json={"id": 7}, message_id="order/7 ü", key=b"\xff", meta=HEADERS)
    return found


async def quotas(db: Client, site: Site, era: str) -> None:
    """Two groups and a webhook with limits per key."""
    topic = f"exports-{era}"
    await db.create_topic(topic, dedup_window_ms=WINDOW_MS)
    for name in ("acme-1", "acme-2", "zeta-1"):
        await db.publish(topic, name, message_id=name, key=name[:4])
    for group, limit in (
        ("one-at-a-time", {"key_concurrency": 1}),
        ("seldom", {"key_rate": 0.001}),
    ):
        await db.create_group(topic, group, mode="fair")
        await db.update_group(topic, group, **limit)
    options: Facts = {"mode": "fair", "start": "latest", "key_rate": 0.5, "key_concurrency": 2}
    await db.webhooks.create(topic, "crm", f"http://{site.address(RECEIVER)}/", **options)


async def bursts(db: Client, site: Site, era: str) -> None:
    """A deadline, a throttled id, calls with a name, and such effects that wait for a full topic."""
    topic = f"bursts-{era}"
    full = f"bursts-{era}-full"
    debounce: Facts = {"at": FAR_MS, "replace": True, "max_wait": YEAR_S}
    keep: Facts = {"at": FAR_MS, "if_pending": "keep"}
    await db.create_topic(topic, dedup_window_ms=WINDOW_MS)
    for text in ("first", "second"):
        await db.publish(topic, text, message_id="debounced", **debounce)
    await db.reschedule(topic, "debounced", at=FAR_MS)  # so that it never fires by itself
    for text in ("first", "second"):
        await db.publish(topic, text, message_id="throttled", **keep)
    await db.publish(topic, "", message_id="called", idempotency_key="call", **keep)
    await db.cancel(topic, "called")
    assert (await asyncio.to_thread(data.post, site, f"{topic}/events", **data.REPEATED))[0] == 200
    await db.create_topic(full, max_pending=1, dedup_window_ms=WINDOW_MS)
    await db.publish(full, "1", message_id="first", at=FAR_MS)
    async with db.transaction() as tx:
        tx.publish(full, "2", message_id="debounced", **debounce)
        for name in ("first", "last"):
            tx.publish(full, "2", message_id=name, **keep)


async def seats(db: Client, era: str) -> str:
    """A bulk cancel between two others, of which events were cancelled again; returns its id."""
    topic = f"seats-{era}"
    period = CancelPeriod()
    await db.create_topic(topic, 2, dedup_window_ms=WINDOW_MS)
    for n, name in enumerate(("before", "by mistake", "again by id", "again by key", "after")):
        await db.publish(topic, name, message_id=name, key=name, at=FAR_MS + n)
    await db.cancel_where(topic, key="before")
    assert await db.cancel_where(topic, end=FAR_MS + 4, period=period) == 3
    await db.cancel(topic, "again by id", key="again by id")
    for key in ("again by key", "after"):
        await db.cancel_where(topic, key=key)
    return period.cancel_id


async def moved(db: Client, era: str) -> None:
    """A schedule that has left an unfinished run in another topic."""
    rule: Facts = {"every": 3600, "start": FAR_MS, "overlap": "skip"}
    for topic in (f"left-{era}", f"entered-{era}"):
        await db.create_topic(topic, dedup_window_ms=WINDOW_MS)
        await db.create_group(topic, "runner")
        await db.schedules.put(f"moved-{era}", topic, b"m", **rule)
        if topic.startswith("left"):
            await db.schedules.trigger(f"moved-{era}")


async def split(db: Client, era: str) -> Facts:
    """Events in every state are split: twice in the first life."""
    topic = f"split-{era}"
    period = CancelPeriod()
    events = data.split_events(topic)
    count = len(data.SPLIT_KEYS)
    await db.create_topic(topic)
    await db.create_group(topic, "archive")
    await db.publish_many(topic, events[:count])
    async with db.consume(topic, group="post", mode="keyed") as deliveries:
        for event in [await anext(deliveries) for _ in range(count)]:
            match data.SPLIT_KEYS[event.key.decode()]:
                case "ack":
                    await event.ack()
                case "nack":
                    await event.nack(YEAR_S, "much later")
                case _:
                    await event.dead_letter("no address")
    for key in ("eve", "max"):
        await until(partial(db.dlq.inspect, topic, f"{key}-1"))
    await db.publish_many(topic, events[count:])
    assert await db.cancel_where(topic, start=FAR_MS + 4, period=period) == 2
    token = (await listed(db.replay(topic)))[2].token
    await data.split(db, topic, 2)
    await db.publish(topic, "after", message_id="ann-3", key="ann")
    if era == "old":
        await data.split(db, topic, 4)
    await db.publish(topic, "after", message_id="bob-3", key="bob")
    return {topic: {"token": token.hex(), "cancel id": period.cancel_id}}


async def other_splits(db: Client, site: Site) -> None:
    """One whose copies retention has freed, one that was cancelled, and the events of `SPLITTING`."""
    short = {"dedup_window_ms": 1000, "retention_ms": 1000}
    for topic in ("trimmed-split", data.SPLITTING):
        await db.create_topic(topic, ack_timeout_ms=LENT_MS)
        await db.publish_many(topic, data.split_events(topic))
    await data.split(db, "trimmed-split", 2)
    await db.update_topic("trimmed-split", **short)
    await db.create_topic("unsplit")
    await db.publish("unsplit", "running", message_id="running")
    async with db.consume("unsplit", group="encoder") as deliveries, await anext(deliveries):
        await db.split_topic("unsplit", 2, max_pause="999ms", wait=False)  # It waits for the job.
        await db.cancel_split("unsplit")
    while await asyncio.to_thread(copies, site, "trimmed-split"):
        await asyncio.sleep(2)


def copies(site: Site, topic: str) -> int:
    """How many replicas of partitions have the event that was to be erased from a topic."""
    folders = {path.parent for path in data.holding(site, data.FORGOTTEN + topic)}
    return sum(folder.parent.name == "partitions" for folder in folders)


def beginning(site: Site, magic: bytes) -> list[Path]:
    """The files of partitions that begin with these bytes."""
    files = site.folder.glob("n?/partitions/*/*")
    return [path for path in files if path.is_file() and path.read_bytes().startswith(magic)]


def unfinished_split(site: Site) -> None:
    """It waits for a job that the split before has moved, and that runs beyond this life."""
    pulled(site, data.SPLITTING, 2, "shared")
    with sync.connect(site.address(), **site.login()) as db:
        db.split_topic(data.SPLITTING, 2)
        db.split_topic(data.SPLITTING, 4, max_pause="1d", wait=False)
        time.sleep(3)
        assert db.split_status(data.SPLITTING).phase == "copying"


def pulled(site: Site, topic: str, count: int, mode: str) -> dict[str, str]:
    """The receipts of so many events, by id, for an HTTP worker of the group `encoder`."""
    receipts: dict[str, str] = {}
    while left := count - len(receipts):
        _, answer = data.post(site, f"{topic}/groups/encoder/pull", wait=30, limit=left, mode=mode)
        receipts |= {event["message_id"]: event["receipt"] for event in answer["events"]}
    return receipts


def lent(site: Site, era: str) -> Facts:
    """Six jobs run through a split. Three end, and two are told to stop. Returns the receipts left."""
    topic = f"lent-{era}"
    count = len(data.SPLIT_KEYS)

    def settle(verb: str, *names: str, **body: object) -> int:
        chosen = [receipts[name] for name in names]
        return data.post(site, f"{topic}/groups/encoder/{verb}", receipts=chosen, **body)[0]

    def state(name: str) -> str:
        return db.story(topic, name).of("encoder").state

    with sync.connect(site.address(), **site.login()) as db:
        db.create_topic(topic, ack_timeout_ms=LENT_MS)
        db.publish_many(topic, data.split_events(topic)[: 2 * count])
        receipts = pulled(site, topic, count, "keyed")
        db.split_topic(topic, 4)
        assert settle("extend", *receipts, lease=LENT_MS / 1000) == 204
        assert settle("ack", "bob-1", "ann-1") == settle("nack", "joe-1", delay=YEAR_S) == 204
        for name in data.STOPPING:
            assert db.cancel(topic, name, running=True).outcome == "partly_cancelled"
        wait_for("the ends", lambda: (state("ann-1"), state("joe-1")) == ("acked", "retrying"))
    return {topic: {name: receipts[name] for name in (*data.STOPPING, data.MOVED)}}


@contextmanager
def native_worker(site: Site) -> Iterator[None]:
    """With it, the last handover of a partition names both kinds of leases."""
    command = [sys.executable, "-c", NATIVE_WORKER, site.address(), site.token]
    with (site.folder / "worker.log").open("a+") as log, started(site, command, log):
        with sync.connect(site.address(), **site.login()) as db:
            jobs = partial(db.group_events, "lent-old", "encoder")
            wait_for("a worker", lambda: {"ann-2", "bob-2"} <= {j.event.message_id for j in jobs()})
        yield


async def stops(db: Client, era: str) -> None:
    """Two jobs that were told to stop, of which one finished all the same. `archive` started neither."""
    topic = f"stops-{era}"
    await db.create_topic(topic)
    await db.create_group(topic, "archive")
    async with db.consume(topic, group="encoder", mode="shared") as deliveries:
        for name in ("stopped", "finished"):
            await db.publish(topic, name, message_id=name, key=name)
            async with await anext(deliveries) as event:
                assert (await db.cancel(topic, name, running=True)).outcome == "partly_cancelled"
                assert await event.wait_for_stop(PATIENCE)
                if name == "finished":
                    await event.ack()


async def reports(db: Client, era: str) -> None:
    """A group with `history`, whose named jobs fail once and then report each kind of end."""
    topic = f"reports-{era}"
    await db.create_topic(topic, dedup_window_ms=WINDOW_MS)
    await db.create_group(topic, "clerk")
    await db.update_group(topic, "clerk", history=True)
    await db.publish(topic, "", message_id="later", at=FAR_MS, meta={"task": "shop.sum"})
    await db.publish(topic, "", message_id="other", at=FAR_MS, meta={"task": "shop.mail"})
    scope: Facts = {}
    exec(FAILING, scope)
    async with db.consume(topic, group="clerk", mode="shared") as deliveries:
        for name in data.REPORTED:
            await db.publish(topic, name, message_id=name, meta={"task": "shop.sum"})
            await (await anext(deliveries)).nack(0)
            error = None if name == "succeeded" else scope["error"]
            (await anext(deliveries)).report(name, error=error)

    async def has_ended() -> bool:
        outcome = (await db.story(topic, data.REPORTED[-1])).of("clerk")
        return len(outcome.attempts) == 2

    await until(has_ended)


async def statuses(db: Client, site: Site, era: str) -> None:
    """Jobs with each status and with results. In the first life, one is lost and one is erased."""
    topic = f"results-{era}"
    await db.create_topic(topic, dedup_window_ms=WINDOW_MS)
    async with (
        connect(site.address(), **site.login()) as own,
        own.consume(topic, group="clerk", mode="shared") as deliveries,
    ):

        async def start(name: str) -> Delivery:
            await db.publish(topic, name, message_id=name, key=name)
            return await anext(deliveries)

        (await start("succeeded")).report("succeeded", result=jobs.RESULT)
        for name in jobs.REPORTED[1:]:
            (await start(name)).report(name, f"it has {name}")
        (await start("large")).report("succeeded", result=LARGE_RESULT)
        async with (await start("committed")).transaction() as tx:
            tx.set_result(jobs.RESULT)
        (await start("unknown")).ack_early(will_report=False)
        if era == "old":
            (await start("erased")).report("succeeded", result=ERASED + era)
            await db.wait(topic, "erased", key="erased")
            await db.erase(topic, key="erased")
            await (await start("lost")).start(ack=True, will_report=True)
    await db.wait(topic, "lost" if era == "old" else "unknown")
    while era == "old" and not (await db.erasure_status(topic)).done:
        await asyncio.sleep(0.1)


async def typed_tasks(db: Client, era: str) -> None:
    """Jobs that have succeeded, have failed, are due and are pending, and a task's schedule."""
    shop = jobs.Shop(era)
    for task in (shop.pay, shop.thank, shop.nightly):  # Their own retention is a week.
        await db.create_topic(task.topic, dedup_window_ms=WINDOW_MS)

    async def send(name: str, **options: int) -> object:
        sender = shop.pay.using(message_id=name, key=name, **options)
        return await sender.send(jobs.order(CENTS[name]), [name])

    async with shop.jobs.running(db):
        await db.schedules.pause(shop.nightly.topic)
        for name in ("paid", "refused"):
            await jobs.ending(await send(name))
        await until(lambda: db.get(shop.thank.topic, "for-1"))
        await shop.thank.job("for-1").result()
    async with shop.jobs.running(db, worker=False):
        await send("due")
        await send("later", at=FAR_MS)


async def packed(db: Client, site: Site) -> None:
    """A split's segments of many blocks are packed, and indexed without the other half's events."""
    await db.create_topic("packed")
    for n, key in enumerate([*data.SPLIT_KEYS] * 4):
        text = data.FORGOTTEN + "packed" if key == "eve" else f"{key} {n} "
        payload = (text.encode() + bytes(n * 100)) * (50_000 // (len(text) + n * 100))
        await db.publish(
            "packed", payload, message_id=f"{key}-{n}", key=key, at=FAR_MS + n if n >= 12 else None
        )
    await data.split(db, "packed", 2)
    while await asyncio.to_thread(copies, site, "packed") > len(site.flags()):
        await asyncio.sleep(2)
    await asyncio.sleep(10)  # until the last segments are packed and indexed too


async def forwarded(db: Client, site: Site, era: str) -> None:
    """A Kafka producer ignores a split. Its last batch, with a repeat, waits for a full partition."""
    topic = f"forwarded-{era}"
    forward = partial(asyncio.to_thread, data.forward, site, topic)
    await db.create_topic(topic, max_pending=2)
    await forward("before")
    await data.split(db, topic, 2)
    await forward("arrived")
    await forward("waited", "before", waits=False)


async def superseded(db: Client, era: str) -> None:
    """An id with three events, a replacement until the start, a guard, and such effects that wait."""
    topic = f"reindex-{era}"
    full = f"reindex-{era}-full"
    await db.create_topic(topic)
    for text in "123":
        at = FAR_MS if text == "3" else None
        await db.publish(topic, text, message_id="linked", at=at, replace=True)
    for text in "12":
        await db.publish(topic, text, message_id="superseded", replace=True, until="started")
    await db.publish(topic, "1", message_id="kept")
    await db.publish(topic, "1", guard=Guard(), **data.GUARDED)
    await db.create_topic(full, max_pending=1)
    for name in ("kept", "replaced", "first"):
        await db.publish(full, "1", message_id=name, at=FAR_MS if name == "first" else None)
    async with db.transaction() as tx:
        tx.publish(full, "2", message_id="kept", at=FAR_MS, if_pending="keep", until="started")
        tx.publish(full, "2", message_id="replaced", at=FAR_MS, replace=True, until="started")
        tx.publish(full, "2", message_id="last", at=FAR_MS)


async def delayed(db: Client, era: str) -> None:
    """A schedule that was paused while its jitter delayed a run."""
    name = f"delayed-{era}"
    start_ms = int(time.time() * 1000) + 1000
    await db.schedules.put(name, "ticks", b"j", every="1d", start=start_ms, jitter="1h", key=name)
    await until(lambda: db.count_pending("ticks", key=name))
    await asyncio.sleep(1.5)
    await db.schedules.pause(name)
    assert not await db.count_pending("ticks", key=name)


async def rated(db: Client) -> None:
    """A key that waits for its rate when the first life ends, so that its last start is stored."""
    await db.create_topic("rated")
    await db.create_group("rated", "rated", mode="fair")
    await db.update_group("rated", "rated", key_rate=0.001)
    await db.publish("rated", "first", message_id="first", key="acme")
    await data.drained(db, "rated", "rated", "fair")


async def clocked(db: Client, site: Site, era: str) -> None:
    """The clocks are an hour ahead for a moment: a log is corrected, and a schedule taken back."""
    topic = f"clocked-{era}"
    await db.create_topic(topic, dedup_window_ms=WINDOW_MS)
    await db.create_topic("seconds")
    await db.schedules.put("seconds", "seconds", b"", every=1, catch_up="none")
    for name, hours in (("before", 0), ("wrong", 1), ("after", 0)):
        with (site.folder / AHEAD).open("r+b") as file:
            file.write(bytes([hours]))
        from_ms = int(time.time() + 3600 * hours + 7) * 1000  # beyond what was published ahead
        while not await listed(
            db.replay("seconds", by="scheduled", start=from_ms, end=from_ms + 900_000)
        ):
            await asyncio.sleep(0.2)
        await data.in_sync(db)
        await db.publish(topic, name, message_id=name)
    await db.delete_topic("seconds")


def job(site: Site, era: str) -> dict[str, str]:
    """An event that an HTTP worker runs beyond this life; returns its receipt by topic."""
    topic = JOBS[ERAS.index(era)]
    worker = {"host": "shop-1", "pid": 7, "member": era}
    data.post(site, f"{topic}/events", id="film", payload="frames")
    (event,) = data.post(site, f"{topic}/groups/encoder/pull", wait=30, worker=worker)[1]["events"]
    return {topic: event["receipt"]}


def tasks(site: Site, era: str, given: Facts) -> None:
    """Tasks that wait, beat's turns, and in the first life finished tasks and Django's schedules."""
    if era == "old":
        with sync.connect(site.address(), **site.login()) as db:
            verbs = ("publish", "consume", "read", "change", "administer")
            grants = [f"{verb}:django*" for verb in verbs]
            given["tokens"]["django"] = db.auth.create_user("django", grants).token
            # Their own settings would keep no id for ten years, and take no time in 2090.
            for name in ("django_results", "celery__beat"):
                db.create_topic(name, dedup_window_ms=WINDOW_MS)
            for queue, band in product(("default", "mail.20out"), (".high", "", ".low")):
                db.create_topic(f"django.{queue}{band}", dedup_window_ms=WINDOW_MS)
                mode = "shared" if queue == "default" else "fair"
                db.create_group(f"django.{queue}{band}", "django", mode=mode)
            db.create_topic("celery-tenants", 2, dedup_window_ms=WINDOW_MS)
            # Two releases. The first lives on, so a later worker deletes only `removed`.
            for names, until_ms in (("kept", FAR_MS), ("nightly removed", None)):
                given["tasks"] += integrations.call(site, "django", given, "enqueue", names)
                release = given | {"recurring": names}
                with integrations.working(site, db, "django", release) as finish:
                    finish()
                (event,) = db.pending("django_results", end=FAR_MS)
                db.reschedule("django_results", event.message_id, key=event.key, at=until_ms)
            for name in ("django.kept", "django.nightly", "django.removed"):
                db.schedules.pause(name)
            db.schedules.trigger("django.nightly")
    with ThreadPoolExecutor() as pool:
        for ids in pool.map(
            lambda e: integrations.call(site, e, given, "enqueue", era), integrations.TOPICS
        ):
            given["tasks"] += ids


def outbox_rows(site: Site, given: Facts) -> None:
    """Parked, and behind that; sent by a relay that then crashed; waiting, also Celery's tasks."""
    with (
        sync.connect(site.address(), **site.login()) as db,
        closing(sqlite3.connect(site.folder / OUTBOX, isolation_level=None)) as sql,
    ):
        outbox.create_table(sql)
        db.create_topic("reminders", dedup_window_ms=WINDOW_MS)
        for name in ("cancelled", "moved", "replaced"):
            db.publish("reminders", b"first", message_id=name, key="k", at=FAR_MS)
        with open_table(f"sqlite:///{site.folder / OUTBOX}") as table:
            relay = Relay(db)
            outbox.publish(sql, "missing", "p", message_id="parked", at=FAR_MS)
            outbox.reschedule(sql, "missing", "parked", at=FAR_MS + 7)
            while relay.step(table):
                pass
            outbox.publish(sql, "reminders", "s", message_id="sent", at=FAR_MS, replace=True)
            with patch.object(type(table), "delete"):
                relay.step(table), relay.step(table)
        wait_for("the sent row", lambda: db.get("reminders", "sent"))
        full: Facts = {"key": b"\xff", "meta": HEADERS, "at": FAR_MS, "expires_after": 60}
        outbox.publish(sql, "reminders", bytes(range(256)), message_id="full", **full)
        outbox.publish(sql, "reminders", json={"order": 7}, after="3660d")
        outbox.publish(
            sql, "reminders", "2", message_id="replaced", key="k", at=FAR_MS, replace=True
        )
        outbox.cancel(sql, "reminders", "cancelled", key="k")
        outbox.reschedule(sql, "reminders", "moved", at=FAR_MS + 5)
        db.create_topic("digests", dedup_window_ms=WINDOW_MS)
        for text in "12":
            outbox.publish(sql, "digests", text, message_id="kept", at=FAR_MS, if_pending="keep")
        debounce: Facts = {"at": FAR_MS, "replace": True, "max_wait": YEAR_S}
        outbox.publish(sql, "digests", "2", message_id="debounced", **debounce)
        db.create_topic("summaries")
        for name, how in (("kept", {"if_pending": "keep"}), ("replaced", {"replace": True})):
            db.publish("summaries", "1", message_id=name)
            row: Facts = {"message_id": name, "at": FAR_MS, "until": "started", **how}
            outbox.publish(sql, "summaries", "2", **row)
        integrations.call(site, "celery", given, "enqueue_with_rows", OUTBOX)
        outbox.publish(sql, "reminders", "due now", message_id="last")


async def long_life(db: Client, site: Site) -> None:
    """What only old nodes have: sealed, trimmed and compacted logs, and a metadata snapshot."""
    await db.create_topic("sealed", dedup_window_ms=WINDOW_MS)
    await db.create_topic("trimmed", dedup_window_ms=1000, retention_ms=1000)
    await db.publish("trimmed", b"still here", message_id="carried", at=FAR_MS, meta=HEADERS)
    async with db.transaction(id="into a trimmed log") as tx:
        tx.publish("trimmed", b"relayed", message_id="relayed", at=FAR_MS + 1, replace=True)
    await until(lambda: db.get("trimmed", "relayed"))
    commit = partial(asyncio.to_thread, kafka_wire.commit, site, "kafka-reader", "trimmed", 0)
    async with db.consume("trimmed", group="reader") as deliveries:
        for n in range(6):
            await db.publish("sealed", bytes([n]) * 250_000, at=FAR_MS if n % 2 else None)
            await db.publish("trimmed", bytes([n]) * 250_000)
            await (await anext(deliveries)).ack()
            await commit(n + 1, "carried along")
    while not all(any(site.folder.rglob(pattern)) for pattern in FILES):
        await asyncio.sleep(0.5)
    while len(list(site.folder.glob("n?/partitions/*/*.start"))) < 2 * len(site.flags()):
        await asyncio.sleep(0.5)
    assert [event.message_id async for event in db.replay("balances", by="fired")] == KEPT
    await db.update_topic("balances", dedup_window_ms=WINDOW_MS)


def main(name: str) -> None:
    if (HERE / name).exists():
        sys.exit(f"{name} exists: what was released is never recorded again")
    if absent():
        sys.exit(f"recording needs the extras {', '.join(absent())}")
    if typescript.lacking():
        sys.exit(f"recording needs {typescript.lacking()}")
    clear_environment()
    with TemporaryDirectory() as temporary:
        release = Path(temporary) / name
        (release / "data").mkdir(parents=True)
        with ProcessPoolExecutor(len(LAYOUTS)) as pool:
            list(pool.map(partial(record_data, release / "data"), LAYOUTS))
        record_machines(release / "data")
        text = manual.build()
        write(release / "surface.json", manual.shown(surface.record(), text))
        write(release / "typescript.json", manual.shown({"exports": typescript.record()}, text))
        for program in ("program.py", "program.mts"):
            shutil.copy(HERE / program, release)
        for earlier in (folder.parent for folder in HERE.glob("*/data")):
            for file in filter(Path.is_file, earlier.iterdir()):
                file.unlink()
        shutil.copytree(release, HERE / name)
    print(f"recorded {name}; now empty the list in breaks.toml, and run `make released`")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
