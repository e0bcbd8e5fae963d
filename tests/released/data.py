"""Opens the data directories of a release, and asks them what was asked when they were written.

Every question goes through a client. The files that the version under test writes are only searched
for erased bytes.
"""

import asyncio
import base64
import hashlib
import hmac
import json
import os
import re
import shutil
import struct
import tarfile
import time
import zlib
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from chronosdb.client import AuthError, ChronosError, Client, Conflict, Event, Guard, connect
from chronosdb.wire.limits import OLDEST_LEVEL
from tests.released import integrations, jobs, kafka_wire
from tests.released.compare import Certain, Facts, broken, confirmed
from tests.released.nodes import (
    FAR_MS,
    OWN_HEADERS,
    PATIENCE,
    Site,
    absent,
    new_site,
    running,
    wait_for,
)

PAST_MS = 1_700_000_000_000
#: The lives of a recorded node: what the first wrote is in a checkpoint, the second's only in logs.
ERAS = ("old", "new")
#: Attributes that depend on the moment of asking, or are opaque.
PASSING = {"leaders", "lag_ms", "lateness_ms", "members", "token", "status", "overlap_until_ms"}
PASSING |= {"held_by"}
#: The dead letters of a split topic.
SPLIT_LETTERS = ("eve-1", "max-1")
#: The ids of jobs, each of which has reported that ending.
REPORTED = ("succeeded", "failed", "retried")
#: Questions whose answers hold within the dedup window only.
BY_ID = ("get ", "publish ")
#: Those that hold while a webhook's earlier secret signs or `max_wait` lasts: a year at most.
OVERLAP = "overlap "
DEADLINE = "deadline "
#: Those that need an extra.
NEEDS = {
    "kafka": ("kafka ", "publish kafka "),
    "celery": ("ran by celery",),
    "django": ("ran by django", "get results of django"),
}
#: Finished events past their retention: how many are left depends on the size of files.
PAST_RETENTION = "trimmed by "
#: Its events come due while the nodes are down, so it reads otherwise after every start.
OVERDUE = "overdue"
OVERDUE_EVENTS = 200
#: Each has an event whose HTTP worker still ran it when the life of that name ended.
JOBS = tuple(f"jobs-{era}" for era in ERAS)
#: The layout whose backup is recorded, and those into which it is restored unless it names its own.
BACKED_UP = "cluster"
RESTORED = ("single", "cluster")
#: In every erased payload, header and reason, before the era that erased it.
ERASED = "erased in the life: "
#: The ids in each topic `letters-ERA`, which say what became of the event in the group `post`.
STORIES = ("acked", "retrying", "dead", "partly-withdrawn", "withdrawn", "waiting", "expired")
#: A publish over HTTP that is safe to repeat.
REPEATED = {"id": "posted", "json": 1, "replace": True, "idempotency_key": "post"}
#: The same with a guard, which would fail if the call were not recognized.
GUARDED: Facts = {"message_id": "guarded", "at": FAR_MS, "replace": True, "idempotency_key": "call"}
#: By key, what the group `post` did with its first event before a split. Each pair is parted.
SPLIT_KEYS = {"bob": "ack", "ann": "ack", "kim": "nack", "joe": "nack", "eve": "no", "max": "no"}
#: Begins the payload of an event that both copies of a split hold, until its key is erased.
FORGOTTEN = "to be erased from: "
#: Its split waited for a running job when the nodes ended, so it reads otherwise after every start.
SPLITTING = "splitting"
#: Each was split while an HTTP worker ran its jobs. Some still ran when the life of that name ended.
LENT = tuple(f"lent-{era}" for era in ERAS)
#: Those jobs. Two were told to stop, and the split has moved the second of them, and the third.
STOPPING = ("kim-1", "eve-1")
MOVED = "max-1"


def check(release: Path, layout: str) -> Iterator[str]:
    """All that needs the ports of one recorded layout."""
    folder = release / "data"
    cases = {layout: partial(_directory, folder, layout)}
    # Views may be thrown away at any time; without them every record is decoded, not only the tail.
    if layout == "single":
        cases["single without views"] = partial(_directory, folder, layout, views=False)
    if layout == BACKED_UP and (folder / "backup.tar.xz").exists():
        targets = _recorded(folder, layout)["given"].get("restored as", RESTORED)
        cases |= {f"backup as {one}": partial(_backup, folder, one) for one in targets}
    for name, case in cases.items():
        yield from confirmed(name, partial(case, (name,)))


def _directory(
    folder: Path, layout: str, where: tuple[str], *, views: bool = True
) -> Iterator[str]:
    """Two starts with `kill -9` between them: what the first migrates must last."""
    then = _recorded(folder, layout)
    with site_for(layout, then["given"]) as site:
        unpack(folder / f"{layout}.tar.xz", site)
        if views:
            # A handover passes the rest of this period on to the second start, where a split awaits it.
            patient = [f"--lease-grace={PATIENCE - 30}s"] if "receipts" in then["given"] else []
            with running(site, "--erasure-delay=30d", *patient):
                yield from (found := _read(site, then, where))
                yield from _resumed(site, then["given"], where)
                asyncio.run(_written(site, "publish"))
            if found:
                return
            where = (f"{where[0]}, second start",)
        else:
            shutil.rmtree(site.folder / "n1" / "views")
        with running(site, "--erasure-delay=0s"):
            if views and asyncio.run(_written(site, "cancel")) != "cancelled":
                yield Certain(f"{where[0]}: an event published after the first start is gone")
            yield from _read(site, then, where) or _use(site, then, where)
            if layout == BACKED_UP and (folder / "backup.tar.xz").exists():
                unpack(
                    folder / "backup.tar.xz", site
                )  # the nightly backup goes on in its directory
                site.chronos("backup", "create", "backup")
                site.chronos("backup", "verify", "backup")


def _backup(folder: Path, layout: str, where: tuple[str]) -> Iterator[str]:
    """A restored backup answers as its source did, but for its name, replication, secrets and leases."""
    then = _recorded(folder, BACKED_UP)
    del then["stored"]["cluster"]
    then["given"]["restored"] = True
    then["stored"].pop("a cancelled split", None)  # A restore keeps only committed splits.
    then["used"].pop(f"{OVERLAP}old", None)
    then["used"] |= {question: True for question in then["used"] if question.endswith("runs again")}
    for topic in then["stored"]["topics"] if layout != BACKED_UP else ():
        for setting in ("replication", "min_insync"):
            topic["settings"].pop(setting, None)
    with site_for(layout, then["given"]) as site:
        unpack(folder / "backup.tar.xz", site)
        if layout != BACKED_UP:
            site.chronos("backup", "verify", "backup")
            site.chronos("backup", "restore", "backup", "--backup", "1", "--data-dir", "first")
        for flags in site.flags():
            site.chronos("backup", "restore", "backup", *flags)
        with running(site, "--erasure-delay=0s"):
            yield from _read(site, then, where) or _use(site, then, where)


def _recorded(folder: Path, layout: str) -> Facts:
    then = json.loads((folder / f"{layout}.json").read_text())
    void = [PAST_RETENTION, *(start for extra in absent() for start in NEEDS.get(extra, ()))]
    if time.time() > then["given"].get("secrets overlap until", 0):
        void += OVERLAP, DEADLINE
    if time.time() > then["given"]["ids known until"]:  # no dedup window lasts over ten years
        void += BY_ID
    for part in ("stored", "used"):
        then[part] = {q: a for q, a in then[part].items() if not q.startswith(tuple(void))}
    return then


def _read(site: Site, then: Facts, where: tuple[str]) -> list[str]:
    now = asyncio.run(stored(site, then["given"]))
    found = []
    for question, answer in then["stored"].items():
        # The figures of a group leave out a partition whose leader is changing.
        kind = str if re.search(r" groups?\b", question) else Certain
        found += map(kind, broken({question: answer}, now, where))
    return found


def _resumed(site: Site, given: Facts, where: tuple[str]) -> Iterator[str]:
    """A job that ran when the nodes ended goes to no other worker, and keeps its lease."""
    for topic, receipt in given.get("receipts", {}).items():
        if post(site, f"{topic}/groups/encoder/pull", wait="300ms")[1]["events"]:
            yield Certain(f"{where[0]}: the running job in {topic} went to another worker")
        elif post(site, f"{topic}/groups/encoder/extend", receipts=[receipt], lease="1h")[0] != 204:
            yield f"{where[0]}: the running job in {topic} has lost its lease"
    for topic, receipts in given.get("lent", {}).items():
        group = f"{topic}/groups/encoder"
        events = post(site, f"{group}/pull", wait="300ms", limit=20)[1]["events"]
        answer = post(site, f"{group}/extend", receipts=[*receipts.values()], lease="1h")
        if {event["message_id"][:3] for event in events} & {name[:3] for name in receipts}:
            yield Certain(f"{where[0]}: the key of a running job in {topic} went to another worker")
        elif answer[0] != 200 or set(answer[1]["stop"]) != {receipts[name] for name in STOPPING}:
            yield f"{where[0]}: the running jobs in {topic} have lost a lease or a stop: {answer}"


def post(site: Site, route: str, **body: Any) -> tuple[int, Any]:
    """Status and answer of a topic's route."""
    status, text = site.page(f"/api/v1/topics/{route}", 0, "POST", body)
    return status, json.loads(text or "null")


def _use(site: Site, then: Facts, where: tuple[str]) -> Iterator[str]:
    return broken(*map(_with_reruns_last, (then["used"], used(site, then["given"]))), where)


def _with_reruns_last(facts: Facts) -> Facts:
    """A retried letter of a split topic is its job's next attempt, or a copy behind its key's events.

    Which it is depends on whether the upgrade has been finalized yet.
    """

    def ordered(rows: list[Any]) -> list[Any]:
        reruns = [[name, payload] for name, _, payload in rows if name in SPLIT_LETTERS]
        return [row for row in rows if row[0] not in SPLIT_LETTERS] + reruns

    is_split = re.compile(r"split-\w+ for post").fullmatch
    return {name: ordered(rows) if is_split(name) else rows for name, rows in facts.items()}


async def _written(site: Site, step: str) -> str:
    """An event in an old partition, which changes no recorded answer once it is cancelled."""
    async with asyncio.timeout(PATIENCE), connect(site.address(), **site.login()) as db:
        if step == "cancel":
            return (await db.cancel("trimmed", "later")).outcome
        return (await db.publish("trimmed", b"", message_id="later", at=FAR_MS)).message_id


def site_for(layout: str, given: Facts) -> AbstractContextManager[Site]:
    """On the ports on which the data was written: its metadata names them, and they are dialled."""
    serves = {"kafka": "producers" in given, "webhooks": "secrets" in given}
    return new_site(layout, given["port"], token=given.get("admin"), **serves)


def unpack(path: Path, site: Site) -> None:
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(site.folder)


async def stored(site: Site, given: Facts) -> Facts:
    """Everything that can be read without changing it."""
    async with asyncio.timeout(PATIENCE), connect(site.address(), **site.login()) as db:
        await in_sync(db)
        level = (await db.cluster.upgrade_status()).feature_level
        assert level >= OLDEST_LEVEL, f"the nodes serve at feature level {level}"
        status = await db.cluster.status()
        topics = [one for one in await db.topics() if one.name[0] != "_"]  # not the node's own
        topics = [one for one in topics if one.name not in (SPLITTING, *LENT)]
        found: Facts = {
            "cluster": [status.cluster_id, sorted((node.name, node.rack) for node in status.nodes)],
            "topics": topics,
        }
        for name in (topic.name for topic in topics if topic.name not in (OVERDUE, *JOBS)):
            orders = ("offset", "published", "fired", "scheduled")
            # Retention may delete a segment of these under a replay, which then fails.
            for by in () if name.startswith(("trimmed", *integrations.TOPICS)) else orders:
                events = await listed(db.replay(name, by=by))
                ids = [event.message_id for event in events]
                found[f"{name} by {by}"] = events if by in {"offset", "fired"} else ids
            found[f"{name} pending"] = await listed(db.pending(name))
            found[f"{name} count"] = await db.count_pending(name)
            found[f"{name} groups"] = groups = await _groups(db, name)
            # When a group passes the positions that a split has moved away is not promised.
            for group in () if name in given.get("splits", ()) else groups:
                found[f"{name} group {group.name}"] = (await db.group(name, group.name)).partitions
        for name in given.get("splits", ()):
            found |= await _stored_in_split(db, name)
        if site.layout == "machines":
            found |= await _stored_on_machines(db, given)
        else:
            found |= await _stored_in_full(db, site, given, found)
        return {question: _plain(answer) for question, answer in found.items()}


async def _groups(db: Client, topic: str) -> list[Any]:
    """Ask until all partitions answer. A lag leaves out those that are changing their leaders."""
    groups = await db.groups(topic)
    while any(group.unknown for group in groups):
        await asyncio.sleep(0.05)
        groups = await db.groups(topic)
    return groups


async def _stored_in_full(db: Client, site: Site, given: Facts, read: Facts) -> Facts:
    found: Facts = {
        "schedules": await listed(db.schedules.list()),
        "preview": await db.schedules.preview("weekly-old", count=3),
        "dead letters": await listed(db.dlq.list("calls")),
        "pending by key": await listed(db.pending("orders", key=b"key-1")),
    }
    for event in read["orders by offset"]:
        found[f"get {event.message_id}"] = await db.get("orders", event.message_id, key=event.key)
    if given.get("level", 0) >= 1:
        found |= await _stored_at_level_1(db, site, given, read)
    if given.get("level", 0) >= 2:
        found |= await _stored_at_level_2(db, site)
    for topic in (f"holds-{era}" for era in ERAS if given.get("level", 0) >= 3):
        found[f"get {topic} by cancelled"] = await listed(db.replay(topic, by="cancelled"))
        found[f"get {topic} stopped in a group"] = await db.story(topic, "stopped")
    for topic in (f"clocked-{era}" for era in ERAS if given.get("level", 0) >= 4):
        last = read[f"{topic} by offset"][-1]
        for bound in ("start", "end"):
            events = db.replay(topic, by="published", **{bound: last.published_ts})
            found[f"{topic} with that {bound}"] = [one.message_id async for one in events]
    if given.get("level", 0) >= 5:
        status = await db.split_status("unsplit")
        found["a cancelled split"] = [status.phase, status.partitions, status.target]
    return found | await _stored_endings(db, given)


async def _stored_endings(db: Client, given: Facts) -> Facts:
    found: Facts = {}
    for topic in (f"stops-{era}" for era in ERAS if given.get("level", 0) >= 6):
        for name in ("stopped", "finished"):
            found[f"get {topic} {name} in all groups"] = await db.story(topic, name)
    for topic in (f"reports-{era}" for era in ERAS if given.get("level", 0) >= 8):
        for name in REPORTED:
            found[f"get {topic} {name} in all groups"] = await db.story(topic, name)
        found[f"{topic} of a task"] = await listed(db.pending(topic, task="shop.sum"))
    for era in ERAS if given.get("level", 0) >= 9 else ():
        found |= await jobs.stored(db, era)
    return found


async def _stored_in_split(db: Client, topic: str) -> Facts:
    """Each event is found once, by id and by key, although every partition has a copy of it."""
    events = await db.get_many(topic, [(one.message_id, one.key) for one in split_events(topic)])
    stories = [await db.story(topic, f"{key}-1") for key in SPLIT_KEYS]
    return {
        f"get all of {topic}": [one and [one.partition, one.offset, one.state] for one in events],
        f"get {topic} in a group": [one and one.of("post").state for one in stories],
        f"{topic} of ann": [one.message_id async for one in db.replay(topic, key="ann")],
        f"dead {topic}": await listed(db.dlq.list(topic)),
    }


async def _stored_on_machines(db: Client, given: Facts) -> Facts:
    """Workers know their machines, no machine has two replicas, and a restore is still paused."""
    status = await db.cluster.status()
    machines = {one.name: one.machine_name for one in status.nodes if one.state == "alive"}
    partitions = [one for topic in given["splits"] for one in await db.cluster.topic(topic)]
    return {
        "machines": machines,
        "their replicas": [sorted(machines[copy.node] for copy in p.copies) for p in partitions],
        "held by the restore": await listed(db.replay("trimmed", by="fired")),
    }


async def _stored_at_level_1(db: Client, site: Site, given: Facts, read: Facts) -> Facts:
    found: Facts = {
        "users": await db.auth.users(),
        "roles": await db.auth.roles(),
        "failed effects": await listed(db.dlq.list("receipts")),
        "bulk in a range": _digest(await listed(db.pending("bulk", start=FAR_MS + 10**9))),
        "bulk of a key": _digest(await listed(db.pending("bulk", key=b"key-7"))),
    }
    for question in ("by offset", "by published", "by fired", "by scheduled", "pending"):
        found[f"bulk {question}"] = _digest(read[f"bulk {question}"])
    for topic in ("carts", "receipts"):
        for event in read[f"{topic} by offset"]:
            found[f"get {topic} {event.message_id}"] = await db.get(topic, event.message_id)
    for event in bulk_events()[::97]:
        found[f"get {event.message_id}"] = await db.get("bulk", event.message_id, key=event.key)
    for name, token in given["tokens"].items():
        try:
            async with connect(site.address(), **site.login() | {"token": token}) as user:
                seen = [topic.name for topic in await user.topics()]
                found[f"login {name}"] = [await user.auth.whoami(), seen]
        except AuthError:
            found[f"login {name}"] = "refused"
    if site.kafka:
        ask = partial(asyncio.to_thread, kafka_wire.committed, site)
        found["kafka offset in a trimmed log"] = await ask("kafka-reader", "trimmed", 0)
        for n, era in enumerate(ERAS):
            found[f"kafka records {n}"] = await asyncio.to_thread(kafka_wire.fetch, site, "feed", n)
            found[f"kafka offsets {era}"] = [await ask(f"kafka-{era}", "feed", p) for p in (0, 1)]
    return found


async def _stored_at_level_2(db: Client, site: Site) -> Facts:
    found: Facts = {
        "webhooks": await db.webhooks.list(),
        "dead mails": await listed(db.dlq.list("mails")),
    }
    keys = [("profiles", f"user-{n}") for n in (0, 5, 11, 12)] + [("bulk", "key-9")]
    keys += [("balances", "account-1"), *(("mails", key) for key in (*ERAS, "kept"))]
    for topic, key in keys:
        events = await listed(db.replay(topic, key=key))
        found[f"{topic} of {key}"] = [_digest(events), await db.count_pending(topic, key=key)]
    for era in ERAS:
        topic = f"letters-{era}"
        for name in STORIES:
            found[f"get {topic} {name} in all groups"] = await db.story(topic, name)
        found[f"{topic} retrying in a group"] = await listed(db.group_events(topic, "post"))
        found[f"dead {topic}"] = await listed(db.dlq.list(topic))
        found[f"get erased {era}"] = [await db.get("mails", f"{one}-{era}-old") for one in "abc"]
    return found | (await asyncio.to_thread(_kafka_at_level_2, site) if site.kafka else {})


def _kafka_at_level_2(site: Site) -> Facts:
    first = kafka_wire.earliest(site, "stamped", 0)
    found = {"kafka after DeleteRecords": [first, kafka_wire.fetch(site, "stamped", 0, first)]}
    found["kafka compacted"] = kafka_wire.fetch(site, "balances", 0)
    for n, era in enumerate(ERAS):
        found[f"kafka without erased {n}"] = kafka_wire.fetch(site, "mails", n)
        found[f"kafka committed {era}"] = kafka_wire.fetch(site, "ledger", n)
        found[f"kafka committed offset {era}"] = kafka_wire.committed(site, f"etl-{era}", "feed", 0)
    return found


def used(site: Site, given: Facts) -> Facts:
    """Work goes on: groups get what they are owed, ids are known, timers fire, logs take more."""
    is_full = site.layout != "machines"
    found = asyncio.run((_used if is_full else _used_on_machines)(site, given))
    if is_full and given.get("level", 0) >= 2:
        found |= integrations.used(site, given)
    return {question: _plain(answer) for question, answer in found.items()}


async def _used_on_machines(site: Site, given: Facts) -> Facts:
    async with asyncio.timeout(PATIENCE), connect(site.address(), **site.login()) as db:
        found: Facts = {"resumed": await db.cluster.resume_restore()}
        found["for the resumed group"] = await drained(db, "trimmed", "reader")
        for topic, before in given["splits"].items():
            found |= await _split(db, site, topic, before)
        return found


async def _used(site: Site, given: Facts) -> Facts:
    async with asyncio.timeout(PATIENCE), connect(site.address(), **site.login()) as db:
        rest = db.replay("orders", by="published", token=bytes.fromhex(given["token"]))
        found: Facts = {"behind a token": [event.message_id async for event in rest]}
        for group, ids in given["owed"].items():
            async with db.consume("orders", group=group, mode="shared") as events:
                got = [await anext(events) for _ in ids]
                await asyncio.gather(*(event.ack() for event in got))
            found[f"owed to {group}"] = {one.message_id: [one.attempt, one.payload] for one in got}
            found[f"left to {group}"] = [
                p.lag for p in (await db.group("orders", group)).partitions
            ]
        for name in ("plain-old", "plain-new", "fresh"):
            found[f"publish {name}"] = await db.publish("orders", b"", message_id=name, acks="all")
        async with db.consume("trimmed", group="reader") as events:
            await db.reschedule("trimmed", "carried")
            event = await anext(events)
            found["fired now"] = [event.message_id, event.payload, event.offset, event.position]
        found["cancelled"] = await db.cancel_where("orders", start=FAR_MS)
        found["redriven"] = await db.dlq.redrive("calls")
        found["made anew"] = (await db.create_topic("deleted-old", 2)).partitions
        found["of a deleted topic"] = await listed(db.replay("deleted-old"))
        if given.get("level", 0) >= 1:
            for work in (_transactions, _deliveries, _ids, _administration):
                found |= await work(db)
            if site.kafka:
                found |= await asyncio.to_thread(_producers, site, given)
        if given.get("level", 0) >= 3:
            found |= await _parcels(db)
            for era in ERAS:
                found |= await _holds(db, era)
        if given.get("level", 0) >= 2:  # Each has its own topics, and most of them wait.
            for answers in await asyncio.gather(*_later_works(db, site, given)):
                found |= answers
        return found


def _later_works(db: Client, site: Site, given: Facts) -> list[Any]:
    """Return the uses of the features from level 2 on."""
    works = [work(db, era) for work in (_controls, _stories, _runs) for era in ERAS]
    works += [_webhook(db, site, given, era) for era in ERAS] + [_keys(db, site)]
    works += [_kafka_transactions(db, site, given)] if site.kafka else []
    for era in ERAS if given["level"] >= 4 else ():
        works += [_quotas(db, era), _bursts(db, site, era), _undone(db, given, era)]
        works += [_moved(db, era), _clocked(db, era), _jobs(db, site, given, era)]
    if given["level"] >= 5:
        works += [_split(db, site, *one) for one in given["splits"].items()]
        works += [_freed(db), _splitting(db), *(_superseded(db, era) for era in ERAS)]
    if given["level"] >= 6:
        works += [_lent(db, site, *one) for one in given["lent"].items()]
        works += [_packed(db, site), *(_forwarded(db, site, era) for era in ERAS)]
    if given["level"] >= 9:
        works += [jobs.used(db, era) for era in ERAS]
    return works


async def _transactions(db: Client) -> Facts:
    """Ids of transactions are known. Waiting effects arrive once, and relayed ones not again."""
    found: Facts = {}
    for era in ERAS:
        async with db.transaction(id=f"checkout-{era}") as tx:
            tx.publish("receipts", b"", message_id="twice", at=FAR_MS)
        found[f"publish transaction {era}"] = [tx.duplicate, tx.committed_ts]
    await db.update_topic("full", reset=["max_pending"])
    await until(lambda: _counts(db, "full", 1 + 2 * len(ERAS)))
    async with db.consume("payments", group="ledger") as events:
        await db.publish("payments", b"", message_id="last")
        async with (event := await anext(events)).transaction() as tx:  # behind all that waited
            tx.publish("full", b"", message_id="last", at=FAR_MS)
    await until(lambda: db.get("full", "last"))
    events = await listed(db.replay("full"))
    return found | {
        "next for the ledger": event.message_id,
        "effects that waited": sorted([e.message_id, e.state, e.payload, e.meta] for e in events),
        "publish receipts": [[e.message_id, e.state] async for e in db.replay("receipts")],
    }


async def _counts(db: Client, topic: str, count: int) -> bool:
    return await db.count_pending(topic) >= count


async def _deliveries(db: Client) -> Facts:
    """Keys keep their order, a retried letter reaches its group alone, and overdue timers fire."""

    async def rest(topic: str, group: str, mode: str) -> list[Any]:
        """All that the group is owed, up to a new event. Each topic has one partition."""
        await db.publish(topic, b"", message_id=f"last-{group}", key=b"a")
        got = []
        async with db.consume(topic, group=group, mode=mode) as events:
            async for event in events:
                got.append([event.message_id, event.attempt, event.key, event.payload, event.meta])
                await event.ack()
                if event.message_id == f"last-{group}":
                    break
        return got

    found: Facts = {}
    for era in ERAS:
        found[f"keyed {era}"] = await rest(f"chats-{era}", "talk", "keyed")
        for group in ("fax", "archive"):
            found[f"retried {era} {group}"] = await rest(f"faxes-{era}", group, "ordered")
    async with db.consume(OVERDUE, group="late") as events:
        got = [await anext(events) for _ in range(OVERDUE_EVENTS)]
    found["overdue"] = _sha256([e.message_id, e.schedule_ts, e.payload, e.position] for e in got)
    found["not overdue"] = await listed(db.pending(OVERDUE))
    return found


async def _ids(db: Client) -> Facts:
    """Thousands of ids are known, and events are found among thousands when they fire."""
    again = await db.publish_many("bulk", bulk_events())
    rows = [[one.message_id, one.partition, one.offset, one.duplicate, one.state] for one in again]
    found: Facts = {"publish bulk": [sum(one.duplicate for one in again), _sha256(rows)]}
    chosen = (await listed(db.pending("bulk")))[::150]
    async with db.consume("bulk", group="from-now", start="latest") as events:
        for event in chosen:
            await db.reschedule("bulk", event.message_id, key=event.key)
        got = [await anext(events) for _ in chosen]
    found["bulk fired"] = sorted([one.message_id, one.key, one.payload, one.meta] for one in got)
    for era in ERAS:
        name = f"pending-{era}"
        found[f"replaced {era}"] = await db.publish("carts", b"3", message_id=name, replace=True)
    found["carts left"] = [[e.message_id, e.payload] async for e in db.pending("carts")]
    return found


async def _administration(db: Client) -> Facts:
    """A topic knows its former settings, and a schedule its owner."""
    found: Facts = {}
    for attempts in (2, 3, 4, 9):
        try:
            await db.create_topic("updated", max_attempts=attempts)
            found[f"created with {attempts}"] = "accepted"
        except ChronosError as error:
            found[f"created with {attempts}"] = error.code

    async def paused(name: str) -> bool:
        return any([one.paused async for one in db.schedules.list() if one.name == name])

    for era in ERAS:
        await db.auth.delete_user(f"planner-{era}")
        await until(partial(paused, f"owned-{era}"))
    return found | {"paused": [one.name async for one in db.schedules.list() if one.paused]}


def _producers(site: Site, given: Facts) -> Facts:
    """An idempotent producer's last batch is known, and its next one is taken."""
    found: Facts = {}
    for partition, era in enumerate(ERAS):
        producer, count, last = given["producers"][era]
        batches = [bytes.fromhex(last), kafka_wire.batch(producer, count, [(b"k", b"next", [])])]
        offsets = [kafka_wire.produce(site, "feed", partition, one) for one in batches]
        records = kafka_wire.fetch(site, "feed", partition)
        found[f"publish kafka {era}"] = [offsets, [record[:4] for record in records]]
        if given["level"] >= 7:  # Only the stored digest tells this batch from the last one.
            other = [(b"k", value, []) for value in (b"three", b"four")]
            kafka_wire.produce(
                site, "feed", partition, kafka_wire.batch(producer, count - 2, other)
            )
            added = kafka_wire.fetch(site, "feed", partition)[len(records) :]
            found[f"publish kafka {era} with used numbers"] = [record[3] for record in added]
    return found


async def _controls(db: Client, era: str) -> Facts:
    """A paused group gets nothing, a limited one no more than its limit, and one nack is final."""
    topic = f"texts-{era}"
    async with db.consume(topic, group="sms", mode="fair") as events:
        while_paused = await events.receive(0.5)
        await db.resume_group(topic, "sms")
        held = await anext(events)
        beyond_the_limit = await events.receive(0.5)
        await held.nack(reason="no signal")
        await until(lambda: db.dlq.inspect(topic, held.message_id))
    rest = [row[0] for row in await drained(db, topic, "sms", "fair")]
    return {f"controls {era}": [while_paused, beyond_the_limit, sorted([held.message_id, *rest])]}


async def _stories(db: Client, era: str) -> Facts:
    """No group gets what was withdrawn from it, and a story goes on."""
    topic = f"letters-{era}"
    found: Facts = {f"retried now {era}": await db.retry_now(topic, "post")}
    for group in ("post", "archive", "made-now"):
        found[f"{topic} for {group}"] = await drained(db, topic, group)
    story = await db.story(topic, "retrying")
    return found | {f"get {topic} retrying, at last": story and story.of("post")}


async def _runs(db: Client, era: str) -> Facts:
    """A schedule knows its unfinished run, its expiry, and how it came to be paused."""
    topic = f"runs-{era}"
    outcomes = []
    for _ in range(2):
        try:
            outcomes.append(bool(await db.schedules.trigger(f"alone-{era}")))
        except ChronosError as error:
            outcomes.append(error.code)
        await drained(db, topic, "runner")
    run = await db.get(topic, await db.schedules.trigger(f"expiring-{era}"))
    edited = await db.schedules.put(f"draft-{era}", topic, b"edited", every=60, start=FAR_MS)
    return {
        f"publish runs {era}": outcomes,
        f"a run expires {era}": run.expires_ts - run.schedule_ts,
        f"paused after an edit {era}": edited.paused,
    }


async def _webhook(db: Client, site: Site, given: Facts, era: str) -> Facts:
    """A waiting event is posted, and signed with the secrets that the endpoint was given."""
    topic = f"hooks-{era}"
    secrets = dict(given["secrets"][era])
    overlap_until_ms = (await db.webhooks.get(topic, "billing")).overlap_until_ms
    if given.get("restored") and era == "old":  # Backups leave out keys; "new" has the key file.
        secrets["current"] = (await db.webhooks.rotate(topic, "billing")).secret
        if given["level"] >= 3:
            await db.webhooks.update(topic, "billing", headers=OWN_HEADERS)
    await db.resume_group(topic, "billing")
    while not (calls := [call for call in site.calls if call[1]["chronos-topic"] == topic]):
        await asyncio.sleep(0.05)
    path, headers, body = calls[0]
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body

    def signs(name: str) -> bool:
        key = base64.b64decode(secrets[name].removeprefix("whsec_"))
        signature = base64.b64encode(hmac.digest(key, signed, "sha256")).decode()
        return f"v1,{signature}" in headers["webhook-signature"].split()

    names = "webhook-id content-type chronos-group chronos-message-id chronos-key x-shop"
    shown = {name: headers.get(name) for name in (*names.split(), "chronos-schedule-ts")}
    return {
        f"webhook {era}": [path, body, shown, json.loads(headers["chronos-meta"])],
        f"webhook {era} is signed by": {name: signs(name) for name in ("current", "retired")},
        f"{OVERLAP}{era}": [overlap_until_ms, signs("earlier")],
    }


async def _keys(db: Client, site: Site) -> Facts:
    """Erased events stay away and leave the disks; new groups get what compaction has kept."""
    found: Facts = {}
    for topic in ("mails", "balances"):
        found[f"{topic} for a new group"] = await drained(db, topic, "made-now")
    for era in ERAS:
        try:
            await db.publish("mails", b"", message_id=f"a-{era}-old", key=era)
        except ChronosError as error:
            found[f"publish erased {era}"] = error.code
    found["erased now"] = counted = await db.erase("profiles", key="user-5", dry_run=True)
    reported = await db.erase("profiles", key="user-5")
    assert reported == counted, f"an erasure of {counted} reported {reported}"
    left = await db.erase("profiles", key="user-5", dry_run=True)
    assert not left.events, f"an erasure left {left}"
    while not (await db.erasure_status("mails")).done:
        await asyncio.sleep(0.1)
    return found | {"holds erased bytes": bool(await asyncio.to_thread(holding, site, ERASED))}


async def _kafka_transactions(db: Client, site: Site, given: Facts) -> Facts:
    """Open ones commit whole, committed ones arrive once, and an abandoned one is aborted."""
    producers = {one[0]: kafka_wire.Transactional(*one) for one in given["transactions"]}

    def end() -> Facts:
        found: Facts = {}
        wait_for("a timeout", lambda: not producers["abandoned"].begin(site, "ledger", 0))
        for era in ERAS:
            found[f"kafka commit {era}"] = producers[f"open-{era}"].end(site, commit=True)
        for n, era in enumerate(ERAS) if all(found.values()) else ():
            offset = partial(kafka_wire.committed, site, f"etl-{era}", "feed", 0)
            records = partial(kafka_wire.fetch, site, "ledger", n)
            wait_for("a commit", lambda: offset()[0] == 2 and len(records()) > 1)  # noqa: B023
            found[f"kafka after the commit {era}"] = [offset(), records()]
        return found

    found = await asyncio.to_thread(end)
    await db.update_topic("ledger-full", reset=["max_pending"])
    await until(lambda: _counts(db, "ledger-full", 1 + len(ERAS)))
    for topic in ("ledger", "ledger-full"):
        events = await listed(db.pending(topic))
        found[f"kafka pending in {topic}"] = sorted([e.message_id, e.payload] for e in events)
    return found


async def _holds(db: Client, era: str) -> Facts:
    """Stored cancels can be undone, a stopped retry stays away, and the topic is protected."""
    topic = f"holds-{era}"
    found = {}
    try:
        await db.delete_topic(topic)
    except ChronosError as error:
        found[f"{topic} is deleted"] = error.code
    times = {e.message_id: e.cancelled_ts async for e in db.replay(topic, by="cancelled")}
    result = await db.restore_cancelled(topic, since=times.get("by mistake"))
    events = await listed(db.pending(topic))
    rows = sorted([e.message_id, e.payload, e.key, e.meta, e.schedule_ts] for e in events)
    return found | {
        f"publish restored {era}": [result, rows],
        f"{topic} for a group": await drained(db, topic, "seats"),
    }


async def _parcels(db: Client) -> Facts:
    """Of the effects that waited for a full topic, the erased ones never arrive."""
    await db.update_topic("parcels", reset=["max_pending"])
    for era in ERAS:  # Each is behind the erased one of its transaction.
        await until(partial(db.get, "parcels", f"kept-{era}"))
    while not (await db.erasure_status("parcels")).done:
        await asyncio.sleep(0.1)
    return {"parcels": sorted([[e.message_id, e.payload] async for e in db.replay("parcels")])}


async def _quotas(db: Client, era: str) -> Facts:
    """A key at its limit waits, and lets other keys pass."""
    topic = f"exports-{era}"
    found = {}
    for group in ("one-at-a-time", "seldom"):
        async with db.consume(topic, group=group, mode="fair") as events:
            got = [await anext(events), await anext(events)]
            if group == "seldom":
                await asyncio.gather(*(event.ack() for event in got))
            beyond_the_limit = await events.receive(0.5)
            found[f"quota {era} {group}"] = [sorted(e.message_id for e in got), beyond_the_limit]
    return found


async def _bursts(db: Client, site: Site, era: str) -> Facts:
    """Deadlines are inherited, pending ids kept, calls known, and waiting effects keep their kind."""
    topic = f"bursts-{era}"
    found = {}
    await db.publish(topic, "third", message_id="debounced", at=FAR_MS, replace=True)
    found[f"{DEADLINE}{era}"] = (await db.get(topic, "debounced")).schedule_ts
    keep: Facts = {"at": FAR_MS, "if_pending": "keep"}
    results = [await db.publish(topic, "other", message_id="throttled", **keep)]
    results += [await db.publish(topic, "", message_id="called", idempotency_key="call", **keep)]
    _, answer = await asyncio.to_thread(post, site, f"{topic}/events", **REPEATED)
    found[f"publish bursts {era}"] = [results, answer["offset"], await db.count_pending(topic)]
    full = f"{topic}-full"
    await db.update_topic(full, reset=["max_pending"])
    await until(lambda: db.get(full, "last"))
    rows = [[e.message_id, e.payload, e.schedule_ts < FAR_MS] async for e in db.pending(full)]
    return found | {f"bursts that waited {era}": sorted(rows)}


async def _undone(db: Client, given: Facts, era: str) -> Facts:
    """The id of a bulk cancel brings back its events alone, but for those cancelled again."""
    result = await db.restore_cancelled(f"seats-{era}", cancel_id=given["cancel ids"][era])
    ids = [event.message_id async for event in db.pending(f"seats-{era}")]
    return {f"publish undone {era}": [result.restored, result.cancelled_again, ids]}


async def _moved(db: Client, era: str) -> Facts:
    """A schedule knows its run in the topic that it has left."""
    outcomes = []
    async with db.consume(f"left-{era}", group="runner", mode="shared") as events:
        run = await anext(events)
        for _ in range(2):
            try:
                outcomes.append(bool(await db.schedules.trigger(f"moved-{era}")))
            except ChronosError as error:
                outcomes.append(error.code)
            await run.ack()
    return {f"publish moved runs {era}": outcomes}


async def _clocked(db: Client, era: str) -> Facts:
    """A log that a wrong clock has written to goes on by the right time."""
    topic = f"clocked-{era}"
    before_ms = int(time.time() * 1000)
    await db.publish(topic, b"", message_id="now")
    event = await db.get(topic, "now")
    return {f"on time {era}": before_ms <= event.published_ts <= time.time() * 1000}


async def _jobs(db: Client, site: Site, given: Facts, era: str) -> Facts:
    """A stored receipt settles its job, except after a restore."""
    topic = f"jobs-{era}"
    receipts = [given["receipts"][topic]]
    await asyncio.to_thread(post, site, f"{topic}/groups/encoder/ack", receipts=receipts)
    return {f"job {era} runs again": bool(await drained(db, topic, "encoder"))}


async def _split(db: Client, site: Site, topic: str, before: Facts) -> Facts:
    """Tokens, ids, cancels, retries, letters and the order of keys hold across a split."""
    rest = db.replay(topic, token=bytes.fromhex(before["token"]))
    found: Facts = {f"{topic} behind a token": sorted([one.message_id async for one in rest])}
    again = await db.publish_many(topic, split_events(topic))
    restored = await db.restore_cancelled(topic, cancel_id=before["cancel id"])
    rows = [[one.partition, one.offset, one.duplicate] for one in again]
    found[f"publish {topic}"] = [rows, restored.restored, await db.count_pending(topic)]
    found[f"{topic} with its first count"] = (await db.create_topic(topic)).partitions
    found[f"{topic} retried"] = [await db.retry_now(topic, "post"), await db.dlq.retry(topic)]
    await db.erase(topic, key="sue")
    found[f"{topic} for post"] = await drained(db, topic, "post", "keyed", lambda row: row[0][:3])
    found[f"{topic} for archive"] = await drained(db, topic, "archive")
    while not (await db.erasure_status(topic)).done:
        await asyncio.sleep(0.1)
    is_left = bool(await asyncio.to_thread(holding, site, FORGOTTEN + topic))
    return found | {f"a copy of {topic} holds erased bytes": is_left}


async def _freed(db: Client) -> Facts:
    """The pending events that were carried out of a split's copies fire in their partitions."""
    topic = "trimmed-split"
    async with db.consume(topic, group="late", mode="shared", start="latest") as events:
        for key in SPLIT_KEYS:
            await db.reschedule(topic, f"{key}-far", key=key)
        got = [await anext(events) for _ in SPLIT_KEYS]
    return {f"{topic} fired": sorted([e.message_id, e.payload, e.partition, e.offset] for e in got)}


async def _splitting(db: Client) -> Facts:
    """A split that the nodes' end has interrupted is completed, or can be repeated."""
    await db.update_topic(SPLITTING, ack_timeout_ms=1000)  # It waits that long for lost leases.
    await split(db, SPLITTING, 4)
    await db.update_topic(SPLITTING, reset=["ack_timeout_ms"])
    pending = [[one.message_id, one.partition, one.offset] async for one in db.pending(SPLITTING)]
    owed = [row[0] for row in await drained(db, SPLITTING, "encoder")]
    return {"an interrupted split": [pending, owed]}


async def _superseded(db: Client, era: str) -> Facts:
    """An id's earlier events are reached, and effects that wait keep their `until`."""
    topic = f"reindex-{era}"
    full = f"reindex-{era}-full"
    outcome = (await db.cancel(topic, "linked", queued=True)).outcome
    kept = await db.publish(topic, "2", message_id="kept", if_pending="keep", until="started")
    called = await db.publish(topic, "1", guard=Guard(), **GUARDED)
    await db.update_topic(full, reset=["max_pending"])
    await until(lambda: db.get(full, "last"))
    return {
        f"publish {topic}": [outcome, kept, called.offset, await drained(db, topic, "made-now")],
        f"publish {full}": sorted([[e.message_id, e.payload] async for e in db.pending(full)]),
    }


async def _lent(db: Client, site: Site, topic: str, receipts: dict[str, str]) -> Facts:
    """A stored receipt settles a job that a split has moved, and a stopped job never starts again."""
    settle = partial(asyncio.to_thread, post, site)
    await settle(f"{topic}/groups/encoder/ack", receipts=[receipts[MOVED]])
    await settle(f"{topic}/groups/encoder/release", receipts=[receipts[one] for one in STOPPING])
    retried = await db.retry_now(topic, "encoder")
    owed = [row[0] for row in await drained(db, topic, "encoder", "keyed", lambda row: row[0][:3])]
    stories = [await db.story(topic, f"{key}-1") for key in SPLIT_KEYS]
    ends = [story and story.of("encoder") for story in stories]
    return {
        f"{topic} for its group": [retried, [name for name in owed if name != MOVED]],
        f"the moved job of {topic} runs again": MOVED in owed,
        f"get {topic} at last": [one and [one.state, one.stop_ts, one.stopped_by] for one in ends],
    }


async def _packed(db: Client, site: Site) -> Facts:
    """Events are read from packed segments when they fire, and an erasure reaches those segments."""
    await db.erase("packed", key="eve")
    async for event in db.pending("packed"):
        await db.reschedule("packed", event.message_id, key=event.key)
    rows = await drained(db, "packed", "made-now")
    while not (await db.erasure_status("packed")).done:
        await asyncio.sleep(0.1)
    is_left = bool(await asyncio.to_thread(holding, site, FORGOTTEN + "packed"))
    return {"packed for a new group": rows, "a packed segment holds erased bytes": is_left}


async def _forwarded(db: Client, site: Site, era: str) -> Facts:
    """A Kafka producer's records that waited arrive in their key's partition, and repeats do not."""
    topic = f"forwarded-{era}"
    found = {}
    await db.update_topic(topic, reset=["max_pending"])
    await until(lambda: _counts(db, topic, 3))
    if site.kafka:
        await asyncio.to_thread(forward, site, topic, "before", "arrived", "waited")
        found[f"publish kafka {topic}"] = await db.count_pending(topic)
    rows = [[e.message_id, e.partition, e.payload, e.meta] async for e in db.pending(topic)]
    return found | {f"publish {topic}": [sorted(rows), await listed(db.dlq.list(topic))]}


def forward(site: Site, topic: str, *names: str, waits: bool = True) -> None:
    """A new producer sends pending records of the key `ann` to partition 0. Its id is a header."""
    producer = kafka_wire.new_producer(site)
    common = [("chronos-schedule-ts", b"%d" % FAR_MS), ("producer", b"%d" % producer)]
    records = [(b"ann", n.encode(), [("chronos-event-id", n.encode()), *common]) for n in names]
    send = kafka_wire.produce if waits else kafka_wire.offer
    send(site, topic, 0, kafka_wire.batch(producer, 0, records))


async def split(db: Client, topic: str, partitions: int) -> None:
    """Tries again, because a split is given up if a busy machine seals its logs too slowly."""
    for _ in range(3):
        with suppress(Conflict):
            await db.split_topic(topic, partitions)
            return
    await db.split_topic(topic, partitions)


async def drained(
    db: Client, topic: str, group: str, mode: str = "shared", by: Any = None
) -> list[Any]:
    """All that a group is owed, sorted."""
    got = []
    async with db.consume(topic, group=group, mode=mode) as events:
        while (info := await db.group(topic, group)).lag or info.unknown:
            while event := await events.receive(0.05):
                got.append([event.message_id, event.attempt, event.payload])
                await event.ack()
    return sorted(got, key=by)


def holding(site: Site, text: str) -> list[Path]:
    """The files in the data directories that hold a text."""
    found = []
    for directory in site.folder.glob("n?"):
        for path in (Path(at, name) for at, _, names in os.walk(directory) for name in names):
            with suppress(FileNotFoundError):  # The nodes may be running.
                found += [path] if text.encode() in _unpacked(path.read_bytes()) else []
    return found


def _unpacked(content: bytes) -> bytes:
    """A packed segment of wal/FORMAT.md, less its runs of zeros. Any other file stays as it is."""
    if not content.startswith(b"CHRP\1\0\0\0"):
        return content
    blocks = []
    with suppress(struct.error, zlib.error):  # It is still being written.
        count = -(-int.from_bytes(content[12:20], "little") // 32_768)
        for start, end in pairwise(struct.unpack_from(f"<{count + 1}Q", content, 32)):
            is_deflated, runs = struct.unpack_from("<BH", content, start)
            rest = content[start + 3 + 4 * runs : end]
            blocks.append(zlib.decompress(rest, -15) if is_deflated else rest)
    return b"".join(blocks)


def bulk_events() -> list[Event]:
    """Enough for several dedup tables and index files. Two thirds are pending, in no order."""
    return [
        Event(
            payload=b"body %d " % n * 4,
            message_id=f"bulk-{n}",
            schedule_ts=FAR_MS + n * 7919 % 4000 * 500_000 if n % 3 else PAST_MS + n,
            key=b"key-%d" % (n % 50) if n % 2 else None,
            meta={"n": n} if n % 5 == 0 else {},
        )
        for n in range(4000)
    ]


def split_events(topic: str) -> list[Event]:
    """For each key two that are due and one that is pending; then one to erase, and one without a key."""
    events = [
        Event(payload=b"%d" % n, message_id=f"{key}-{name}", key=key.encode(), schedule_ts=due_ms)
        for name in ("1", "2", "far")
        for n, key in enumerate(SPLIT_KEYS)
        for due_ms in [FAR_MS + n if name == "far" else None]
    ]
    return [
        *events,
        Event(payload=(FORGOTTEN + topic).encode(), message_id="sue", key=b"sue"),
        Event(payload=b"", message_id="keyless", schedule_ts=FAR_MS - 1),
    ]


async def in_sync(db: Client) -> None:
    while (status := await db.cluster.status()).leaderless or status.behind or status.moving:
        await asyncio.sleep(0.1)


async def until(holds: Callable[[], Awaitable[object]]) -> None:
    while not await holds():
        await asyncio.sleep(0.05)


async def listed(items: AsyncIterable[Any]) -> list[Any]:
    return [item async for item in items]


def _digest(items: list[Any]) -> Facts:
    """A long list of events or ids, in short: a checksum for each attribute."""
    if items and not isinstance(items[0], str):
        names = "message_id payload key meta schedule_ts expires_ts published_ts partition offset"
        names += " state latest_schedule_ts position fired_ts attempt"
        known = [name for name in names.split() if hasattr(items[0], name)]
        sums = {name: _sha256(getattr(item, name) for item in items) for name in known}
        return {"count": len(items), **sums}
    return {"count": len(items), "ids": _sha256(items)}


def _sha256(values: Iterable[Any]) -> str:
    text = json.dumps(_plain(list(values)), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _plain(value: Any) -> Any:
    """As JSON; an object is its public attributes."""
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, bytes):
        return repr(value) if len(value) < 64 else f"sha256 {hashlib.sha256(value).hexdigest()}"
    if isinstance(value, Mapping):
        return {key: _plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple) and not hasattr(value, "_fields"):
        return [_plain(inner) for inner in value]
    if not type(value).__module__.startswith("chronosdb."):
        return repr(value)
    public = {n: getattr(value, n) for n in dir(value) if n[0] != "_" and n not in PASSING}
    if type(value).__name__ == "GroupOutcome":  # The records have this word for its status.
        status = "failed" if value.status == "terminated" else value.status
        public["ended_as"] = status if status in {"succeeded", "failed", "retried"} else None
    return {name: _plain(inner) for name, inner in public.items() if not callable(inner)}
