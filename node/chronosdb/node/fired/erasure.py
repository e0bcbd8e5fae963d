"""Erases a key's events in every partition that may hold them, and reports when the bytes are gone.

A key's data is in its topic, among the topic's dead letters, and in the logs of the *sources*: the
partitions whose transactions have published to either. Dead letters are erased before and after the
topic, because events are copied in both directions. Effects that still wait are erased first of all:
each has then either arrived, or never will.
"""

from contextlib import suppress
from functools import partial
from operator import add
from typing import Final

import numpy as np
import trio

from chronosdb.node.broker.broker import KAFKA_TRANSACTION_TOPIC, Broker
from chronosdb.node.broker.router import SCAN, await_callback_in_time
from chronosdb.node.fired.withdrawing import Withdrawer
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.delivering.withdrawal import SharedCommit
from chronosdb.node.partition.erasing.proposal import Counts, EraseProposal
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.runs import encode_runs
from chronosdb.node.partition.stored.erased import key_digest
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.records import Erasure
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.partition.views.outcomes import FAILURES_KEPT
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.raft import TopicInfo
from chronosdb.sched import RunSet
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound, Overloaded
from chronosdb.wire.letters import SUFFIX, dead_letter_topic
from chronosdb.wire.messages.erasure import MAX_LISTED_REPLICAS, ErasePlace
from chronosdb.wire.routing import likely_partitions

#: A request ends after the first page that it finishes this late.
_REQUEST_S: Final = 1.0
_PAGE_EVENTS: Final = 512
#: The events whose deliveries end in one step of heavy work.
_STEP_EVENTS: Final = 128
_LSN_BYTES: Final = 9
_CONCURRENT: Final = 16
#: The stages of an erasure, as in `ErasePlace`.
_LETTERS, _EVENTS, _LETTERS_AGAIN, _SOURCES = range(4)

#: A topic's name and one of its partitions.
_Address = tuple[str, int]


class Eraser:
    """Serves the requests about erasure, whichever nodes lead the partitions."""

    def __init__(self, broker: Broker, fanout: Fanout, withdrawer: Withdrawer) -> None:
        self._withdrawer = withdrawer
        self._broker = broker
        self._router = broker.router
        self._fanout = fanout
        self._router.serve(f.EraseKey, self._erase_page, SCAN)
        self._router.serve(f.EraseCopies, self._erase_copies, SCAN)
        self._router.serve(f.LocateErasures, _locate)
        fanout.serve(f.FindSources, self._find_sources)
        fanout.serve(f.ReportRemoval, self._report)

    async def erase(
        self, topic: str, key: bytes, after: ErasePlace | None, *, dry_run: bool, token: bytes
    ) -> m.Erased:
        """Erase a key's events from `after` on, for about a second. See `m.Erase` for `token`."""
        if dry_run:
            token = b""
        events, letters = await self._topics(topic)
        stages = [letters, events, None if dry_run else letters]
        stage, index, offset = after or (_LETTERS, 0, 0)
        counts = [0, 0, 0]
        unfinished = (0, 0, 0)
        if after is None and not dry_run:
            await self._erase_in(await self._waiting_sources(topic), topic, key)
        until_s = trio.current_time() + _REQUEST_S
        while stage < _SOURCES and trio.current_time() < until_s:
            info = stages[stage]
            # The count is read anew, because a split may have raised it.
            if info is None or index >= self._broker.topic(info.name).partitions:
                stage = stage + 1
                index = 0
                offset = 0
                if stage == _LETTERS_AGAIN and letters is None and not dry_run:
                    _, letters = await self._topics(topic)  # Its first letter creates it.
                    stages[stage] = letters
                continue
            own = token and b"erase %d " % stage + token
            page = await self._router.call(f.EraseKey(info.name, index, key, offset, dry_run, own))
            unfinished = (page.events, page.pending, 0) if stage == _EVENTS else (0, 0, page.events)
            if page.next is None or not token:
                counts = list(map(add, counts, unfinished))
                unfinished = (0, 0, 0)
            index, offset = (index + 1, 0) if page.next is None else (index, page.next)
        if stage >= _SOURCES and not dry_run:
            sources = await self._waiting_sources(topic)
            sources |= self._sources(await self._locate(_partitions(events, letters)))
            await self._erase_in(sources, topic, key)
        following = (stage, index, offset) if stage < _SOURCES else None
        erased, pending, in_letters = counts
        return m.Erased(f.NO_REQUEST, erased, pending, in_letters, following, unfinished)

    async def describe(self, topic: str) -> m.ErasureReply:
        """List the replicas whose files may still hold bytes that were erased from a topic."""
        own = await self._topics(topic)
        counts = {info.name: info.partitions for info in (*self._broker.topics(), *own) if info}
        # These come first, because their targets list them once they are relayed.
        sources = await self._waiting_sources(topic)
        located = await self._locate(_partitions(*own))
        located |= await self._locate((sources | self._sources(located)) - located.keys())
        # Every live node is asked, because it may still be deleting a replica that has moved away.
        by_node: dict[str, set[_Address]] = {node: set() for node in self._fanout.nodes()}
        asked: list[_Address] = []
        waiting: list[m.WaitingReplica] = []
        for (name, index), erasures in sorted(located.items()):
            info = self._broker.topic(name)
            # The copies that a split makes may be older than an erasure.
            has_copies = info.running_split or info.partitions != counts.get(name)
            if erasures.end_lsn and has_copies:
                nodes = info.replicas[index]
                waiting += (m.WaitingReplica(name, index, node, is_open=True) for node in nodes)
            elif erasures.end_lsn:
                asked.append((name, index))
                for node in info.replicas[index]:
                    by_node.setdefault(node, set()).add((name, index))

        async def ask(node: str) -> None:
            try:
                lsns = (await self._fanout.request(node, f.ReportRemoval(asked), f.Removal)).lsns
            except ChronosError:  # It may still have the files of any of them.
                waiting.extend(m.WaitingReplica(*address, node, is_open=False) for address in asked)
                return
            for address, lsn in zip(asked, lsns, strict=False):
                has_files = lsn is not None or address in by_node[node]
                if has_files and (lsn or 0) < located[address].end_lsn:
                    waiting.append(m.WaitingReplica(*address, node, is_open=lsn is not None))

        await run_each(by_node if asked else (), ask, _CONCURRENT)
        waiting.sort(key=lambda one: (one.is_open, one.topic, one.partition, one.node))
        return m.ErasureReply(
            f.NO_REQUEST, m.ErasureStatus(not waiting, len(waiting), waiting[:MAX_LISTED_REPLICAS])
        )

    async def _topics(self, name: str) -> tuple[TopicInfo | None, TopicInfo | None]:
        """Return a topic and its dead-letter topic. Either may be missing; NotFound if both are."""
        letters = None
        with suppress(NotFound):
            letters = await self._broker.lookup(
                partial(self._broker.topic, dead_letter_topic(name))
            )
        try:
            if letters is None or not name.endswith(SUFFIX):
                return await self._broker.lookup(partial(self._broker.topic, name)), letters
        except NotFound:
            if letters is None:
                raise
        return None, letters

    async def _waiting_sources(self, topic: str) -> set[_Address]:
        """Return the partitions that hold effects for a topic or for its dead letters.

        Raises:
            ChronosError: a node that leads partitions did not answer, or one is about to be elected.
        """
        found: set[_Address] = set()
        request = f.FindSources(_names(topic))
        for reply in (await self._fanout.request_all(request, f.SourcesFound)).values():
            if isinstance(reply, ChronosError):
                raise reply
            found.update(reply.partitions)
        return found

    async def _find_sources(self, _peer: str, request: f.FindSources) -> f.SourcesFound:
        await self._broker.wait_for_deferred()
        for info in self._broker.topics() if self._fanout.has_peers else ():
            for index, leader in enumerate(info.leaders):
                if leader == self._fanout.me:
                    self._broker.partition(info.name, index)  # Raises while it is being opened.
                elif not leader and self._is_electable(info, index):
                    raise Overloaded(
                        f"partition {index} of topic {info.name!r} has no leader now, and may hold"
                        " transactions' effects for the key; try again"
                    )
        sources = self._broker.relay.sources(request.topics)
        return f.SourcesFound(sorted((one.id.topic, one.id.partition) for one in sources))

    def _is_electable(self, info: TopicInfo, index: int) -> bool:
        """Tell whether a majority of a partition's replicas is on live nodes."""
        replicas = info.replicas[index]
        return 2 * len(set(replicas).intersection(self._fanout.nodes())) > len(replicas)

    async def _erase_in(self, sources: set[_Address], topic: str, key: bytes) -> None:
        details = key_digest(topic, key), _names(topic)

        async def erase(source: _Address) -> None:
            await self._router.call(f.EraseCopies(*source, *details))

        await run_each(sorted(sources), erase, _CONCURRENT)

    async def _erase_copies(self, leader: Partition, request: f.EraseCopies) -> m.Done:
        await _write(leader, Erasure(b"", [], request.digest, bool(request.waiting_for)))
        await self._broker.relay.wait_for_sent(leader, request.waiting_for)
        return m.Done(f.NO_REQUEST)

    async def _locate(self, addresses: set[_Address]) -> dict[_Address, f.ErasuresLocated]:
        located = {}

        async def ask(address: _Address) -> None:
            located[address] = await self._router.call(f.LocateErasures(*address))

        await run_each(sorted(addresses), ask, _CONCURRENT)
        return located

    def _sources(self, located: dict[_Address, f.ErasuresLocated]) -> set[_Address]:
        sources = {source for erasures in located.values() for source in erasures.sources}
        topics = {info.id: info for info in self._broker.topics()} if sources else {}
        found = {
            (topics[topic_id].name, holder)
            for topic_id, index in sources
            if topic_id in topics
            for holder in Ancestry.of(topics[topic_id]).with_copies(index)
        }
        with suppress(NotFound):  # An aborted Kafka transaction leaves no trace in its targets.
            found |= _partitions(self._broker.topic(KAFKA_TRANSACTION_TOPIC))
        return found

    async def _erase_page(self, leader: Partition, request: f.EraseKey) -> f.KeyErased:
        found = await leader.events.with_key(request.key, request.offset)
        if found is None:
            raise Overloaded(
                f"the keys of partition {request.partition} of topic {request.topic!r} are still"
                f" being indexed ({leader.history().state.keys.backlog_bytes} bytes of log remain); try again"
            )
        # The records list the positions and failures of its events in every group.
        event_bytes = _LSN_BYTES * FAILURES_KEPT * (1 + len(leader.groups))
        size = max(1, min(_PAGE_EVENTS, leader.transaction_bytes // event_bytes))
        offsets = await _verified(leader, found.offsets[:size].tolist(), request.key)
        following = found.offsets.item(size) if found.size > size else None
        if request.dry_run:
            new = list(filter(leader.may_show, offsets))
            pending = sum(offset in leader.timers.pending for offset in new)
            return f.KeyErased(len(new), pending, following)
        if not (offsets or self._may_have_leftovers(leader, request.key)):
            stored = (
                await leader.read(leader.stored_result, request.token) if request.token else None
            )
            return f.KeyErased(*Counts.of_result(stored), following)
        unfired = [offset for offset in offsets if offset in leader.timers.pending]
        # First, so that no failure of these events is logged after their erasure.
        await self._end_deliveries(leader, offsets)
        digest = key_digest(request.topic, request.key)
        erasure = Erasure(np.array(offsets, "<i8").tobytes(), [], digest)
        counts = await _write(leader, erasure, request.token)
        await self._end_deliveries(leader, unfired)
        await self._broker.dead_letters.wait_for_sent(leader)
        return f.KeyErased(*counts, following)

    def _may_have_leftovers(self, leader: Partition, key: bytes) -> bool:
        """Tell whether a replica may hold a key's bytes, although the log has none of its events.

        Failure texts outlive the events that retention deletes, and a saved tail has lost events.
        """
        info = self._broker.topic(leader.id.topic)
        index = leader.id.partition
        is_possible = leader.history().state.trimmed_position > 0 or len(info.replicas[index]) > 1
        counts = (*(split.partitions for split in info.past_splits), info.partitions)
        return is_possible and any(index % n in likely_partitions(key, n) for n in counts)

    async def _end_deliveries(self, leader: Partition, offsets: list[int]) -> RunSet:
        """End the deliveries of those of the events that have fired, and return their positions."""
        positions = RunSet()
        shared = SharedCommit()
        for at in range(0, len(offsets), _STEP_EVENTS):
            if at:
                await leader.give_way()
            for run in await self._end_some(leader, offsets[at : at + _STEP_EVENTS], shared):
                positions.add(*run)
        await self._withdrawer.finish_erasure(leader, shared)
        return positions

    async def _end_some(
        self, leader: Partition, offsets: list[int], shared: SharedCommit
    ) -> RunSet:
        positions = await _positions(leader, offsets)
        if positions and leader.id.topic.endswith(SUFFIX):
            runs = memoryview(encode_runs(positions))
            address = leader.id.topic, leader.id.partition
            await self._router.call(m.SettleDeadLetters(f.NO_REQUEST, *address, runs, "purged"))
        if positions:
            await self._withdrawer.erase(leader, positions, shared)
        return positions

    async def _report(self, _peer: str, request: f.ReportRemoval) -> f.Removal:
        lsns: list[int | None] = []
        for name, index in request.partitions:
            lsns.append(None)
            with suppress(ChronosError):
                if self._broker.is_removing(name, index):
                    lsns[-1] = 0
                    continue
                follower = self._broker.following(name, index)
                state = (follower or self._broker.partition(name, index).history()).state
                erasures = state.erasures
                # Retention may have deleted the ERASE records before this replica saw them.
                lsns[-1] = state.applied_lsn if erasures.since_ms is None else erasures.removed_lsn
        return f.Removal(lsns)


def _names(topic: str) -> list[str]:
    """Return the names of the topics that an erasure in `topic` reaches."""
    return sorted({topic, dead_letter_topic(topic)})


def _partitions(*topics: TopicInfo | None) -> set[_Address]:
    return {(info.name, index) for info in topics if info for index in range(info.partitions)}


async def _verified(leader: Partition, candidates: list[int], key: bytes) -> list[int]:
    """Return those of the key index's offsets that are stored and have the key."""
    committed = [offset for offset in candidates if offset < leader.end_offset]
    stored = await leader.read(lambda: list(filter(leader.is_stored, committed)))
    found: list[int] = []

    def compare(first: int, page: Page) -> None:
        found.extend(stored[first + row] for row in page.with_key(key))

    await leader.events.visit(np.array(stored, np.int64), compare)
    return found


async def _positions(leader: Partition, offsets: list[int]) -> RunSet:
    """Return the positions of those of the events that have fired."""
    positions = RunSet()
    fired = [one for one in offsets if event_state(leader.timers, one) is EventState.FIRED]
    for firing in (await leader.firings(fired)).values():
        positions.add(firing.position, firing.position + 1)
    if leader.kept and offsets:  # Their FIRE records are deleted.
        find = partial(leader.kept.positions_of, np.array(offsets, np.int64))
        positions.add_many(np.array(await leader.events.in_thread(find), np.int64))
    return positions


async def _write(leader: Partition, erasure: Erasure, request_id: bytes = b"") -> Counts:
    return await await_callback_in_time(
        lambda outcome: leader.submit(EraseProposal(erasure, outcome, request_id))
    )


async def _locate(leader: Partition, _request: f.LocateErasures) -> f.ErasuresLocated:
    sources = {PartitionId.of_log_id(source) for source in leader.outbox.received}
    # A replica that is behind may hold events that retention has deleted here.
    lsn = max(leader.history().state.erasures.end_lsn, leader.history().log.start_lsn)
    return f.ErasuresLocated(lsn, sorted((one.topic_id, one.partition) for one in sources))
