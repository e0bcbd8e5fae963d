"""Listing, retrying, redriving (republishing) and purging of dead letters."""

import logging
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched
from typing import Any, Final, TypeAlias

import anyio
from msgspec.structs import asdict

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.publisher import IN_FLIGHT_BYTES, publish_request
from chronosdb.client.runtime.concurrency import PARTITIONS_AT_ONCE
from chronosdb.client.topics import Topics
from chronosdb.client.walking import RowsInTurn, walk_over
from chronosdb.common.arguments import check_count, check_name, check_rate, time_ms
from chronosdb.common.dead_letters import (
    JOINED_LETTERS,
    PAGE_LETTERS,
    change_letters,
    letter_partitions,
    read_letters,
    resolve_letters,
    retry_selection,
)
from chronosdb.common.json_payload import decode_json
from chronosdb.wire import Row, encode_batch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.effects import Verb
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.event import MessageId, MetaValue, Time, check_message_id
from chronosdb.wire.letters import (
    SUFFIX,
    FailureInfo,
    Letter,
    Selection,
    dead_letter_topic,
)
from chronosdb.wire.messages.dead_letters import MAX_RETRY_IDS, LetterRange
from chronosdb.wire.meta import decode_meta
from chronosdb.wire.tasks import check_task

# Not under "chronosdb.client", which is silent unless the application configures logging.
logger = logging.getLogger("chronosdb.dlq")

#: The ids and the ranges of a retry request; None selects all.
_RetryBatch: TypeAlias = tuple[list[str] | None, list[LetterRange] | None]

#: Batches per second in a rate-limited retry or redrive.
_BATCHES_PER_SECOND: Final = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetter:
    """An event that exhausted its delivery attempts, with the details of the failure."""

    #: The id in the dead-letter topic.
    id: str
    #: The location, id and due time of the original event.
    topic: str
    partition: int
    offset: int
    message_id: str
    schedule_ts: int
    #: The group that failed, and why. Empty for events published directly to the `.dlq` topic.
    group: str
    reason: str
    attempts: int
    #: When the event was dead-lettered, in epoch ms.
    failed_ts: int
    payload: bytes
    #: Malformed headers appear as raw bytes under "undecodable".
    meta: dict[str, MetaValue]
    key: bytes | None
    #: The last attempt's exception, where it was raised, and its traceback; empty if unknown.
    error_type: str = ""
    error_place: str = ""
    traceback: str = ""

    def json(self) -> Any:
        """Decode the payload as JSON; raise ValueError if it is not JSON."""
        return decode_json(self.payload, self.message_id)


def _shown(topic: str, partition: int, stored: Letter) -> DeadLetter:
    """Convert a stored letter of a dead-letter partition."""
    batch = stored.batch
    i = stored.row
    failure = stored.failure or FailureInfo(
        "", "", 0, topic.removesuffix(SUFFIX), partition, stored.offset, stored.id, batch.due[i]
    )
    return DeadLetter(
        **asdict(failure),
        id=stored.id,
        failed_ts=stored.failed_ms,
        payload=batch.payload(i),
        meta=decode_meta(stored.meta),
        key=batch.key(i),
    )


class _RateLimit:
    """Spaces out batches of events to keep to a rate per second; None means no limit."""

    def __init__(self, rate: float | None) -> None:
        self._rate = math.inf if rate is None else check_rate(rate)
        self._next_s = -math.inf
        #: Partitions take turns under a limit, so that no page grows old while it waits.
        self.partitions_at_once = PARTITIONS_AT_ONCE if rate is None else 1
        self.batch_size = max(1, int(min(JOINED_LETTERS, self._rate / _BATCHES_PER_SECOND)))

    async def wait(self) -> None:
        """Wait until the next batch may start."""
        await anyio.sleep_until(self._next_s)
        self._next_s = anyio.current_time()

    def sent(self, count: int) -> None:
        """Delay the next batch by the time allotted to `count` events."""
        self._next_s += count / self._rate


class DeadLetters:
    """Dead-letter management, available as `Client.dlq`.

    `topic` may name the original topic or its dead-letter topic, and an id may be the dead letter's
    or the original event's. Retried, redriven and purged dead letters are no longer listed. To
    restore them, call `reset_group("<topic>.dlq", "chronos.redrive", to="earliest")`.

    If calls overlap, only one of them handles and counts each letter.

    Letters are selected by `ids`, the `group` that failed, the exact `reason`, the job's name
    `task`, and the period [since, before) in which they failed.
    """

    def __init__(self, cluster: Cluster, topics: Topics, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._cluster = cluster
        self._topics = topics

    def list(
        self,
        topic: str,
        *,
        group: str | None = None,
        reason: str | None = None,
        before: Time | None = None,
        since: Time | None = None,
        task: str | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[DeadLetter]:
        """Iterate over a topic's dead letters, oldest first within each partition.

        Raises:
            NotFound: no such topic.
        """
        checked = None if limit is None else check_count("limit", limit, 1, 2**63 - 1)
        wanted = self._select(None, group, reason, before, since=since, task=task)
        return self._listed(topic, wanted, checked)

    async def inspect(self, topic: str, message_id: MessageId) -> DeadLetter | None:
        """Return the first dead letter with this id, or None.

        Raises:
            NotFound: no such topic.
        """
        wanted = self._select([message_id], None, None, None)
        return await anext(self._listed(topic, wanted, 1), None)

    async def retry(
        self,
        topic: str,
        *,
        ids: Iterable[MessageId] | None = None,
        group: str | None = None,
        reason: str | None = None,
        before: Time | None = None,
        since: Time | None = None,
        task: str | None = None,
        rate: float | None = None,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Run the jobs of dead letters again in the groups that failed, and return their number.

        Each job is due immediately and may fail `max_attempts` times again, while its attempts go on
        counting. An interrupted retry is safe to repeat. Letters without a group that exists stay
        listed, and a warning is logged. A typed task's job whose id was sent again does not run.

        Args:
            topic: The topic whose dead letters are retried.
            ids: Retry only these letters.
            group: Retry only this group's letters.
            reason: Retry only the letters with exactly this reason.
            before: Retry only the events that failed before this time.
            since: Retry only the events that failed at or after this time.
            task: Retry only the jobs of this name.
            rate: The maximum number of events per second.
            progress: Called after each batch with the number retried so far.

        Raises:
            NotFound: no such topic or group.
            InvalidArgument: an argument is invalid.
        """
        rate_limit = _RateLimit(rate)
        request = partial(
            m.RetryDeadLetters,
            topic=check_name("topic", topic),
            group=None if group is None else check_name("group", group),
            limit=rate_limit.batch_size,
        )
        retried = skipped = 0
        for some, extent in await self._retry_batches(
            topic, self._select(ids, group, reason, before, since=since, task=task)
        ):
            remaining = extent
            while remaining is None or remaining:
                await rate_limit.wait()
                done = await self._cluster.call(request(0, ids=some, remaining=remaining))
                rate_limit.sent(done.retried)
                retried = retried + done.retried
                skipped = skipped + done.skipped
                remaining = done.remaining
                if progress is not None:
                    progress(retried)
        if skipped:
            logger.warning(
                "%d dead letter(s) of topic %s cannot be retried, because no group has failed them"
                " (such as a transaction's publish that met an id conflict), their group is gone or"
                " is now a Kafka group, or they are too large; list them to see their group and"
                " reason, and redrive or purge them",
                skipped,
                topic,
            )
        return retried

    async def redrive(
        self,
        topic: str,
        *,
        ids: Iterable[MessageId] | None = None,
        group: str | None = None,
        reason: str | None = None,
        before: Time | None = None,
        since: Time | None = None,
        task: str | None = None,
        rate: float | None = None,
    ) -> int:
        """Republish dead letters to their original topic, and return their number.

        The events are due immediately and get new ids; the header "chronos.original_id" has the old
        one. Every group receives them, and a warning is logged if that includes groups other than
        the one that failed: use `retry` to avoid this. An interrupted redrive is safe to repeat.
        `rate` limits the events per second.
        An event that a transaction failed to publish keeps its due time.

        Raises:
            NotFound: no such topic.
            InvalidArgument: `rate` is not a positive number.
        """
        rate_limit = _RateLimit(rate)
        # Do not trust the topic in a letter's headers, which anyone who may publish to the
        # dead-letter topic can set.
        source = check_name("topic", topic).removesuffix(SUFFIX)
        wanted = self._select(ids, group, reason, before, since=since, task=task)
        read = partial(read_letters, self._cluster.call, topic, wanted, joined=rate is None)
        publish = partial(self._publish, source)
        redrive = partial(resolve_letters, self._cluster.call, topic, publish=publish)
        has_begun = False
        count = 0

        async def step(partition: int, position: int | None) -> int | None:
            nonlocal has_begun, count
            page, following = await read(partition, position or 0)
            if any(one.since_ms is None for one in page):
                # Redrive ids depend on the group's creation time, so create the group first. A
                # request without letters does just that.
                await redrive(partition, [])
                page, following = await read(partition, position or 0)
            page = _events_among(page)
            if page and not has_begun:
                has_begun = True
                await self._warn_of_other_groups(source, page[0])
            for portion in batched(page, rate_limit.batch_size, strict=False):
                await rate_limit.wait()
                done = await redrive(partition, portion)
                rate_limit.sent(done)
                count += done
            return following

        await walk_over(await self._partitions(topic), step, rate_limit.partitions_at_once)
        return count

    async def purge(
        self,
        topic: str,
        *,
        ids: Iterable[MessageId] | None = None,
        group: str | None = None,
        reason: str | None = None,
        before: Time | None = None,
        since: Time | None = None,
        task: str | None = None,
    ) -> int:
        """Discard dead letters, and return their number.

        All are discarded unless you select some.

        Raises:
            NotFound: no such topic.
            TypeError: `before` is a naive datetime.
        """
        wanted = self._select(ids, group, reason, before, since=since, task=task)
        send = self._cluster.call
        purge = partial(resolve_letters, send, check_name("topic", topic))
        walk = partial(walk_over, await self._partitions(topic))
        count, _ = await change_letters(send, walk, topic, wanted, purge, joined=True)
        return count

    def _select(
        self,
        ids: Iterable[MessageId] | None,
        group: str | None,
        reason: str | None,
        before: Time | None,
        *,
        since: Time | None = None,
        task: str | None = None,
    ) -> Selection:
        if isinstance(ids, str):  # A str would be iterated character by character.
            raise TypeError(f"ids must be a collection such as [{ids!r}], not a str")
        if not isinstance(reason, str | None):
            raise TypeError(f"reason must be a str, not {type(reason).__name__}")
        return Selection(
            None if ids is None else frozenset(map(str, ids)),
            group,
            reason,
            before_ms=None if before is None else time_ms("before", before, self._now_ms),
            since_ms=None if since is None else time_ms("since", since, self._now_ms),
            task=None if task is None else check_task(task),
        )

    async def _retry_batches(self, topic: str, wanted: Selection) -> Sequence[_RetryBatch]:
        """Split a selection of dead letters into the arguments of retry requests.

        Such a request can select only by id, group and position. So any other selection
        is first listed here, and turned into ids.
        """
        if wanted == Selection(wanted.ids, wanted.group):
            return [(some, None) for some in _id_batches(wanted.ids)]
        batches: list[_RetryBatch] = []

        async def note(partition: int, page: Sequence[Letter]) -> int:
            batches.append(retry_selection(partition, page))
            return len(page)

        # List all letters before retrying any, so that an event that fails again is not retried
        # twice.
        walk = partial(walk_over, await self._partitions(topic))
        await change_letters(self._cluster.call, walk, topic, wanted, note)
        return batches

    def _listed(self, topic: str, wanted: Selection, limit: int | None) -> RowsInTurn[DeadLetter]:
        def decode(partition: int, page: m.DeadLettersPage) -> Iterable[DeadLetter]:
            return [_shown(topic, partition, one) for one in wanted.of(page)]

        name = dead_letter_topic(check_name("topic", topic))
        first = m.ListDeadLetters(0, name, 0, 0, PAGE_LETTERS)
        return RowsInTurn(self._cluster, first, decode, partial(self._partitions, topic), limit)

    async def _partitions(self, topic: str) -> range:
        async def count(name: str) -> int:
            return (await self._topics.describe(name)).partitions

        return await letter_partitions(count, topic)

    async def _warn_of_other_groups(self, topic: str, letter: Letter) -> None:
        """Log a warning if a redrive also reaches groups other than the one that failed."""
        try:
            reply = await self._cluster.call(m.ListGroups(0, topic))
        except ChronosError:
            return  # The warning is not worth failing the redrive for.
        if letter.failure and letter.failure.offset < 0:
            return  # A transaction failed to publish it, so no group has seen it.
        if others := [group.name for group in reply.groups if group.name != letter.group]:
            logger.warning(
                "redriven events of topic %s also go to groups that may have handled them already"
                " (%s); retry dead letters instead to reach only the group that failed",
                topic,
                ", ".join(others),
            )

    async def _publish(self, topic: str, events: Sequence[Row]) -> None:
        await self._topics.routed(topic, partial(self._publish_to, topic, events))

    async def _publish_to(self, topic: str, events: Sequence[Row], partitions: int) -> None:
        """Publish redriven events, with one batch for each partition."""
        rows: defaultdict[int, list[Row]] = defaultdict(list)
        for row in events:
            rows[partition_for(row.key or None, row.message_id, partitions)].append(row)
        batches = [
            (Partition(topic, number), memoryview(encode_batch(some)))
            for number, some in rows.items()
        ]
        requests = (
            (where, publish_request(where, partitions, batch), len(batch))
            for where, batch in batches
        )
        await self._cluster.call_all(requests, m.Published, IN_FLIGHT_BYTES)


def _events_among(letters: Sequence[Letter]) -> list[Letter]:
    """Leave out the failed cancels and reschedules of transactions, which are not events."""
    changes = {Verb.CANCEL.label, Verb.RESCHEDULE.label}
    events = [letter for letter in letters if letter.group not in changes]
    if skipped := len(letters) - len(events):
        logger.warning(
            "%d dead letter(s) are failed cancels or reschedules, which cannot be redriven; repeat"
            " them yourself if needed, and purge them",
            skipped,
        )
    return events


def _id_batches(ids: frozenset[str] | None) -> Sequence[list[str] | None]:
    """Split ids into lists that each fit in a request. None, which selects all, is one batch."""
    if ids is None:
        return [None]
    checked = sorted(check_message_id(one).decode() for one in ids)
    return [checked[at : at + MAX_RETRY_IDS] for at in range(0, len(checked), MAX_RETRY_IDS)]
