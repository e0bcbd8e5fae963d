"""The public async client API."""

import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from types import EllipsisType
from uuid import UUID

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.administration.auth import AuthAdmin
from chronosdb.client.administration.cluster import ClusterAdmin
from chronosdb.client.administration.dead_letters import DeadLetters
from chronosdb.client.administration.group_events import group_events_of, listing_request
from chronosdb.client.administration.schedules import Schedules
from chronosdb.client.administration.splitting import wait_for_split
from chronosdb.client.administration.webhooks import Webhooks
from chronosdb.client.batch_lookup import BatchLookup, check_names
from chronosdb.client.consuming.attachment import SubscriptionOptions
from chronosdb.client.consuming.commits import CommitSender
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.isolation import IsolationLock
from chronosdb.client.consuming.losses import log_tag
from chronosdb.client.consuming.membership import Membership
from chronosdb.client.consuming.reporting import Reporting
from chronosdb.client.consuming.reports import Reports
from chronosdb.client.consuming.running import RunningJobs
from chronosdb.client.consuming.settlement import Settlement
from chronosdb.client.consuming.subscription import Subscription, check_wait
from chronosdb.client.consuming.transacting import Transactor
from chronosdb.client.gathered_results import result_gatherer
from chronosdb.client.joining import join_group
from chronosdb.client.network.cluster import IN_FLIGHT, Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.pending import count_pending, list_pending
from chronosdb.client.publishing.auto_batching import AutoBatcher
from chronosdb.client.publishing.buffered import BufferedPublisher, check_linger
from chronosdb.client.publishing.columns import check_events
from chronosdb.client.publishing.failures import LeftFailures
from chronosdb.client.publishing.guard import Guard
from chronosdb.client.publishing.hooks import Publication, hooked, publish_hooks
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.new_event import new_event
from chronosdb.client.publishing.pipeline import OrderedBatch, in_order
from chronosdb.client.publishing.publisher import (
    Destination,
    FirstAttempt,
    ReusingCall,
    partition_finder,
    partition_of,
    publish_events,
    reusing_call,
)
from chronosdb.client.publishing.shared_frames import SharedFrames
from chronosdb.client.replay.options import ReplayOptions, check_follow, check_speed, replay_options
from chronosdb.client.replay.replay import Replay
from chronosdb.client.replay.tail import Tail, open_tail
from chronosdb.client.results import (
    ChangeResult,
    EraseResult,
    GroupEvent,
    PublishResult,
    RestoreResult,
    StoredEvent,
    Story,
    stored_event,
    story_of,
)
from chronosdb.client.runtime.seams import Seams
from chronosdb.client.topics import Topics
from chronosdb.client.transaction import EffectList, TransactionBlock, warn_of_dropped
from chronosdb.client.waiting import Wait, is_final
from chronosdb.client.walking import RowsInTurn, walk
from chronosdb.common import bulk
from chronosdb.common.arguments import (
    BUFFER_BYTES,
    check_acks,
    check_buffer_bytes,
    check_count,
    check_credits,
    check_group_settings,
    check_mode,
    check_name,
    check_partitions,
    check_reset,
    check_safety,
    check_settings,
    check_start,
    check_text,
    due_time,
    span_ms,
    split_pause_ms,
    time_ms,
)
from chronosdb.common.bulk import OVERDUE_CHOICES, CancelPeriod, Overdue
from chronosdb.common.id_walk import IdWalk
from chronosdb.common.json_payload import NO_JSON, payload_of
from chronosdb.common.retention import RetentionWarning, window_warning
from chronosdb.common.reuse import check_reuse
from chronosdb.common.time_warning import warn_if_implausible
from chronosdb.wire import Event
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from chronosdb.wire.choices import (
    AckLevel,
    ActiveState,
    GroupMode,
    IfPending,
    ListedStatus,
    Mode,
    Until,
)
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, NotFound, Timeout
from chronosdb.wire.event import (
    Data,
    Duration,
    Key,
    MessageId,
    Meta,
    Time,
    check_key,
    check_message_id,
)
from chronosdb.wire.limits import (
    MAX_BATCH_EVENTS,
    MAX_CREDITS,
    MAX_DELAY_MS,
    MAX_MEMBER_CHARS,
    MAX_PARTITIONS_PER_TOPIC,
    MAX_PAUSE_REASON_CHARS,
    MAX_TIME_MS,
    MIN_TIME_MS,
)
from chronosdb.wire.messages import (
    ErasureStatus,
    GroupControls,
    GroupInfo,
    GroupMove,
    GroupSummary,
    NodeStats,
    SplitStatus,
    TopicInfo,
)
from chronosdb.wire.messages.selecting import Reach, reach_of
from chronosdb.wire.tasks import check_task
from chronosdb.wire.text import quoted, text_id


class Client:
    """A client of a node or cluster, created by `connect`. Tasks may share it.

    Requests are retried until the `timeout` given to `connect`. Besides its documented errors, any
    method may then raise a retryable `ChronosError` such as `Timeout` or `ConnectionLost`.
    """

    def __init__(self, cluster: Cluster, tasks: TaskGroup, seams: Seams) -> None:
        self._cluster = cluster
        self._tasks = tasks
        self._seams = seams
        self._topics = Topics(cluster)
        self._results = result_gatherer(cluster)
        self._ids = IdGenerator(seams)
        self._batcher = AutoBatcher(cluster, tasks, self._ids)
        self._shared = SharedFrames()
        self._reports = Reports(cluster, tasks)
        self._running = RunningJobs(cluster, tasks)
        self._isolation = IsolationLock()
        self._left_failures = LeftFailures()
        #: The buffers of the open subscriptions. `chronosdb.testing` waits for their renewals.
        self._inboxes: list[Inbox] = []
        self._subscriptions = count(1)
        self._streams = count(1)

    async def ping(self) -> float:
        """Return the round-trip time to a node in milliseconds."""
        started_s = anyio.current_time()
        await self._cluster.call(m.Ping(0))
        return (anyio.current_time() - started_s) * 1000

    # ---- topics ------------------------------------------------------------------------------

    async def create_topic(
        self,
        name: str,
        partitions: int = 1,
        *,
        replication: int | None = None,
        min_insync: int | None = None,
        acks: AckLevel | None = None,
        retention: Duration | None = None,
        exist_ok: bool = False,
        **settings: int | str,
    ) -> TopicInfo:
        """Create a topic, or return it if it exists with the same partitions and settings.

        Args:
            name: The topic name: letters, digits, ".", "_" and "-".
            partitions: The number of partitions.
            replication: The number of replicas per partition.
            min_insync: The fewest disks that have an event when its publish returns, and the
                smallest size of the in-sync set.
            acks: The default acknowledgement level; see `publish`.
            retention: The age in seconds after which fully consumed events may be deleted.
            exist_ok: Return an existing topic as it is, even if its partitions or settings differ.
            **settings: Further settings such as `max_attempts`; see docs/operations.md.

        Raises:
            Conflict: the topic exists with different partitions or settings, and `exist_ok` is not
                set. Values that it had before an `update_topic` are accepted.
            InvalidArgument: the name or a setting is invalid.
        """
        check_name("topic", name)
        check_partitions(partitions)
        safety = check_safety(replication, min_insync, acks)
        checked = {**check_settings(settings, retention), **safety}
        try:
            reply = await self._cluster.call(m.CreateTopic(0, name, partitions, checked))
        except Conflict:
            if exist_ok:
                with suppress(NotFound):  # Then the conflict has another cause.
                    return await self.topic(name)
            raise
        self._cluster.update_topic(reply)
        if reply.created and (warning := window_warning(name, checked, reply.topic.settings)):
            warnings.warn(warning, RetentionWarning, stacklevel=2)
        return reply.topic

    async def update_topic(
        self,
        name: str,
        *,
        acks: AckLevel | None = None,
        retention: Duration | None = None,
        reset: Iterable[str] = (),
        **settings: int | str,
    ) -> TopicInfo:
        """Change settings of a live topic, keeping its events, its groups and its other settings.

        The settings are those of `create_topic`. Those named in `reset` return to the node's
        default.

        Raises:
            NotFound: no such topic.
            InvalidArgument: a setting is unknown, out of bounds, or contradicts another.
            Conflict: a setting needs an upgrade of the cluster that has not been finalized.
        """
        check_name("topic", name)
        changes = {**check_settings(settings, retention), **check_safety(None, None, acks)}
        names = check_reset(reset)
        reply = await self._cluster.call(m.UpdateTopic(0, name, changes, names))
        self._cluster.update_topic(reply)
        if warning := window_warning(name, changes, reply.topic.settings):
            warnings.warn(warning, RetentionWarning, stacklevel=2)
        return reply.topic

    async def split_topic(
        self,
        name: str,
        partitions: int,
        *,
        max_pause: Duration | None = None,
        dry_run: bool = False,
        wait: bool = True,
        on_progress: Callable[[SplitStatus], None] | None = None,
    ) -> SplitStatus:
        """Multiply a topic's partitions while it is in use. Its events, ids and groups carry over.

        The split goes on if this call is interrupted. Call again to wait for it.

        Args:
            name: The topic.
            partitions: The new count: the present one times a power of two.
            max_pause: How long deliveries may wait for jobs that cannot keep their leases;
                a minute by default. Then the split is given up.
            dry_run: Only check the split, and return how many bytes it would copy.
            wait: Return when the split has ended, instead of when it has begun.
            on_progress: Called with the status while this waits.

        Raises:
            NotFound: no such topic.
            InvalidArgument: the topic cannot have this many partitions.
            Conflict: the split was refused, given up or cancelled. The topic is as it was.
        """
        check_name("topic", name)
        check_count("partitions", partitions, 1, 2**31 - 1)
        request = m.SplitTopic(0, name, partitions, split_pause_ms(max_pause), bool(dry_run))
        status = (await self._cluster.call(request)).split
        if wait and not dry_run:
            status = await wait_for_split(self._cluster, status, on_progress)
            await self._topics.describe(name)
        return status

    async def split_status(self, name: str) -> SplitStatus:
        """Return the status of a topic's present or last split.

        Raises:
            NotFound: no such topic.
        """
        return (await self._cluster.call(m.DescribeSplit(0, check_name("topic", name)))).split

    async def cancel_split(self, name: str) -> SplitStatus:
        """Give up a topic's split and delete its copies. A split that is committed stays.

        Raises:
            NotFound: no such topic.
        """
        return (await self._cluster.call(m.CancelSplit(0, check_name("topic", name)))).split

    async def topics(self) -> list[TopicInfo]:
        """Return all topics, sorted by name."""
        return (await self._cluster.call(m.ListTopics(0))).topics

    async def topic(self, name: str) -> TopicInfo:
        """Return a topic's partition count, settings and leaders.

        Raises:
            NotFound: no such topic.
        """
        return await self._topics.describe(check_name("topic", name))

    # ---- events ------------------------------------------------------------------------------

    async def publish(
        self,
        topic: str,
        payload: Data | None = None,
        *,
        json: object = NO_JSON,
        message_id: MessageId | None = None,
        key: Key | None = None,
        meta: Meta | None = None,
        at: Time | None = None,
        after: Duration | None = None,
        expires_at: Time | None = None,
        expires_after: Duration | None = None,
        acks: AckLevel | None = None,
        replace: bool = False,
        max_wait: Duration | None = None,
        if_pending: IfPending | None = None,
        until: Until | None = None,
        idempotency_key: str | None = None,
        guard: Guard | None = None,
    ) -> PublishResult:
        """Publish one event, and return once it is on disk.

        The event is due immediately unless `at` or `after` is given.

        Args:
            topic: The topic to publish to.
            payload: The event's body, at most 4 MiB. Text is stored as UTF-8.
            json: A value to encode as the payload instead; read it with `event.json()`.
            message_id: The id used for deduplication: republishing an event with the same id does
                not store it again. Generated if omitted.
            key: The routing key. Events with the same key go to the same partition.
            meta: Headers delivered with the event.
            at: The due time, as an aware datetime, epoch ms or ISO-8601 text.
            after: The delay from now, as a timedelta, seconds or text such as "5m".
            expires_at: The time from which the event is no longer delivered or retried.
            expires_after: The expiry, as a duration after the due time.
            acks: The replicas that must store the event: the "leader", a "quorum" of the in-sync
                replicas, or "all" of them. Defaults to the topic's setting.
            replace: Store the event even if `message_id` is in use, and atomically cancel the
                earlier event if it is still pending. Pass the same `key` as before.
            max_wait: With `replace`, the time within which the event or a replacement of it is due.
            if_pending: "keep" stores nothing while `message_id` is pending, and otherwise a new
                event, whatever the content.
            until: For how long `replace` or `if_pending` applies to an earlier event: until that
                is "due", which is the default, or until a handler has "started" it. With
                "started", `replace` also withdraws the id's events that wait or retry, and "keep"
                stores nothing while the id's event waits in every group.
            idempotency_key: With `replace` or `if_pending`, a name for this call. Once the call has
                stored its event, repeating it with the same name and `message_id` within the dedup
                window returns the first result, and changes nothing.
            guard: With `replace`, the conditions on which the event is stored.

        Raises:
            TypeError: both `at` and `after` or both expiry arguments are given, or a datetime is
                naive.
            InvalidArgument: a value exceeds its limit, or the event expires before it is due.
            NotFound: no such topic.
            Conflict: `message_id` is in use with different content, and `replace` is not set; or
                the event to replace or keep is pending under another key; or `guard` does not hold.
        """
        reuses = replace or max_wait is not None or if_pending is not None or until is not None
        event = new_event(
            payload_of(payload, json),
            # Assign the id now: it selects the partition and must be the same on every retry.
            message_id=self._ids.take(1)[0] if message_id is None and not reuses else message_id,
            key=key,
            meta=meta,
            at=at,
            after=after,
            expires_at=expires_at,
            expires_after=expires_after,
            now_ms=self._seams.now_ms,
        )
        if reuses or idempotency_key is not None or guard is not None:
            reuse = check_reuse(replace, max_wait, if_pending, until)
            reusing = reusing_call(reuse, idempotency_key, self._ids, self._seams, guard)
            [result] = await self._publish_hooked(topic, [event], check_acks(acks), reusing)
            return result
        if not publish_hooks:
            return await self._publish_event(check_name("topic", topic), event, check_acks(acks))
        with hooked(Publication(check_name("topic", topic), [event])) as call:
            call.results = [await self._publish_event(topic, call.events[0], check_acks(acks))]
        return call.results[0]

    async def _publish_event(
        self, topic: str, event: Event, acks: int | None, first: FirstAttempt | None = None
    ) -> PublishResult:
        """Publish one event that has an id, through the batcher.

        If another thread has already sent it once, `first` is that attempt.
        """
        if first is not None:
            published = self._batcher.finish(first, event)
        else:
            partitions = await self._topics.partitions(topic)
            to = Destination(Partition(topic, partition_of(event, partitions)), partitions, acks)
            published = self._batcher.publish(to, event)
        try:
            return await published
        except NotFound as error:
            await self._topics.renew(topic, error)
        # The partition count changed. Route the event again with the same id.
        [result] = await publish_events(
            self._cluster, self._topics, topic, [event], self._ids, shared=self._shared, acks=acks
        )
        return result

    async def publish_many(
        self,
        topic: str,
        events: Iterable[Event],
        *,
        acks: AckLevel | None = None,
        replace: bool = False,
        max_wait: Duration | None = None,
        if_pending: IfPending | None = None,
        until: Until | None = None,
        idempotency_key: str | None = None,
    ) -> list[PublishResult]:
        """Publish several events, and return one result per event, in order.

        The call is not atomic. Events are sent in per-partition batches of up to 1 MiB, and each
        batch is stored atomically. After an error, retry with the same message ids. The
        options are as for `publish`.

        If a batch fails, the error's `details` hold indices into `events`: "stored" (of which
        "duplicates" were stored before) and "unknown". The other events were not stored.

        Raises:
            TypeError: an item is not an `Event`.
            ChronosError: see `publish`.
        """
        reuse = check_reuse(replace, max_wait, if_pending, until)
        reusing = reusing_call(reuse, idempotency_key, self._ids, self._seams)
        return await self._publish_hooked(topic, list(events), check_acks(acks), reusing)

    async def _publish_hooked(
        self, topic: str, batch: list[Event], acks_level: int | None, reusing: ReusingCall | None
    ) -> list[PublishResult]:
        """Publish events inside the registered publish hooks, if there are any."""
        check_name("topic", topic)
        if not (publish_hooks and batch):
            return await self._publish_many(topic, batch, acks=acks_level, reusing=reusing)
        check_events(batch)
        with hooked(Publication(topic, batch)) as call:
            call.results = results = await self._publish_many(
                topic, call.events, acks=acks_level, reusing=reusing
            )
        return results

    async def _publish_many(
        self,
        topic: str,
        batch: Sequence[Event],
        *,
        acks: int | None,
        reusing: ReusingCall | None = None,
        first: FirstAttempt | None = None,
        order: OrderedBatch | None = None,
    ) -> list[PublishResult]:
        """Publish events without running the publish hooks, which the caller has done."""
        # Check only the first event's time, because a wrong unit would affect all events alike.
        if batch and isinstance(batch[0], Event) and batch[0].schedule_ts:
            warn_if_implausible("schedule_ts", batch[0].schedule_ts, self._seams.now_ms)
        return await publish_events(
            self._cluster,
            self._topics,
            topic,
            batch,
            self._ids,
            shared=self._shared,
            acks=acks,
            reusing=reusing,
            first=first,
            order=order,
        )

    @asynccontextmanager
    async def publisher(
        self,
        topic: str,
        *,
        linger: Duration = 0.005,
        max_batch: int = 1000,
        max_buffered: int = 10_000,
        acks: AckLevel | None = None,
        strict: bool = False,
        max_buffered_bytes: int | None = None,
    ) -> AsyncIterator[BufferedPublisher]:
        """Open a `BufferedPublisher`, which batches events that are sent one at a time.

        Leaving the `async with` block waits for all results. A rejected event does not affect the
        others. Its error is raised by its `Sent` handle, or else by `flush`. If the block itself
        raises, its exception gets the error as a note. Only cancellation leaves without waiting.

        Args:
            topic: The topic to publish to.
            linger: Seconds to wait for more events before sending a batch.
            max_batch: The maximum number of events per batch.
            max_buffered: The number of unconfirmed events at which `send` waits.
            acks: The acknowledgement level; see `publish`.
            strict: Raise at the end of the block for any failure that was not raised within it.
                Otherwise, handles that you keep can be read after the block, and closing the
                client raises if you read none of the failed ones.
            max_buffered_bytes: The size of the unconfirmed events at which `send` waits, also in an
                outage. By default it waits at 32 MiB, but only while the nodes take batches.

        Raises:
            InvalidArgument: an argument is invalid.
        """
        check_name("topic", topic)
        if max_buffered_bytes is not None:
            check_count("max_buffered_bytes", max_buffered_bytes, 1, 2**40)
        publish = partial(self._publish_many, topic, acks=check_acks(acks))
        find_partition = await partition_finder(self._cluster, self._topics, topic)
        publisher = BufferedPublisher(
            publish,
            find_partition,
            self._tasks,
            self._seams,
            linger=check_linger(linger),
            max_batch=check_count("max_batch", max_batch, 1, MAX_BATCH_EVENTS),
            max_buffered=check_count("max_buffered", max_buffered, 1, 1_000_000),
            topic=topic,
            each=in_order(self._cluster, find_partition),
            max_buffered_bytes=max_buffered_bytes,
            transfers=self._cluster.retry.transfers,
        )
        try:
            yield publisher
        except SystemExit:
            await publisher.flush()  # A failure replaces the exit, whose code may be 0.
            raise
        except (Exception, KeyboardInterrupt) as error:
            try:
                await publisher.flush()
            except ChronosError as failure:
                error.add_note(failure.message)
            raise
        else:
            if strict:
                await publisher.flush()
            else:
                self._left_failures.add(await publisher.finish())
        finally:
            publisher.close()

    def transaction(self, id: MessageId | None = None) -> TransactionBlock:  # noqa: A002
        """Start a transaction without an input event: `async with db.transaction(id=...) as tx:`.

        A normal exit commits all effects, and an exception commits none. If the same user has
        committed `id` within the dedup window, nothing changes and `tx.duplicate` is true. Derive
        the id from your own data: a generated one protects only the client's own retries.

        Raises:
            NotFound, InvalidArgument, AuthError, Conflict: on exit, if an effect is refused.
        """
        given = None if id is None else check_message_id(id)

        async def commit(effects: EffectList) -> m.Committed | None:
            if not effects.count:
                return None
            transaction_id = given or self._ids.token()
            encoded = EffectList.encode([effects])
            request = m.Transact(0, transaction_id, encoded)
            result, attempts = await self._cluster.call_counted(request)
            effects.is_repeat = result.duplicate and attempts == 1
            return warn_of_dropped(result)

        return TransactionBlock(self._seams, commit)

    async def get(
        self, topic: str, message_id: MessageId, *, key: Key | None = None
    ) -> StoredEvent | None:
        """Return the event with `message_id`, or None if it is not stored.

        Pass the `key` it was published with, if any, to avoid searching every partition.

        Raises:
            NotFound: no such topic.
            InvalidArgument: the id or key is invalid.
        """
        found = await self._look_up(topic, message_id, key, IdWalk.find)
        return found and stored_event(*found)

    async def get_many(
        self, topic: str, events: Iterable[tuple[MessageId, Key | None]], *, home_only: bool = False
    ) -> list[StoredEvent | None]:
        """Look up several events at once, each by a pair of an id and a key; see `get`.

        The results are in the order of `events`. With `home_only`, each is the event that a publish
        with that id and key would meet, whatever its key. Only one partition is then asked for it.
        """
        lookup = partial(BatchLookup, self._cluster, topic, check_names(topic, events))
        return await self._topics.routed(
            topic, lambda count: lookup(count).get(home_only=home_only)
        )

    async def story(
        self,
        topic: str,
        message_id: MessageId,
        *,
        key: Key | None = None,
        place: tuple[int, int] | None = None,
        group: str | None = None,
    ) -> Story | None:
        """Return an event with its outcome and failed attempts in each group; see `get`.

        If several events have had the id, `place` names one by its partition and offset. With
        `group`, the story leaves out all other groups.
        """
        if group is not None:
            check_name("group", group)
        checked = _check_place(place)
        found = await self._look_up(
            topic, message_id, key, lambda one: one.find_story(checked, group)
        )
        return found and story_of(*found)

    async def _locate_job(
        self, topic: str, message_id: str, key: Key | None, token: bytes
    ) -> tuple[int, int] | None:
        """Return the place of the job that a transaction has sent with a token, once it has arrived."""
        return await self._look_up(topic, message_id, key, lambda one: one.locate_job(token))

    async def _result_at(
        self, topic: str, message_id: str, place: tuple[int, int], group: str, within_s: float
    ) -> str | None:
        """Return the result of a job that has succeeded, if many callers ask for such results now."""
        with anyio.move_on_after(within_s):
            job = check_message_id(message_id), place[1]
            return await self._results.get((topic, place[0], group), job)
        return None

    async def wait(
        self,
        topic: str,
        message_id: MessageId,
        *,
        key: Key | None = None,
        place: tuple[int, int] | None = None,
        group: str | None = None,
        timeout: Duration | None = None,  # noqa: ASYNC109 - the blocking client needs it
    ) -> Story:
        """Wait until an event's job has ended in `group`, or in every group, and return its story.

        Any ending counts, as does a cancel or a replacement: see `Story.status`. The wait goes on
        through restarts and failovers. Without `place`, it follows a job that is "retried" as a new
        event of the same id. The other arguments are as for `story`.

        Raises:
            NotFound: the topic, the group or the event does not exist, or is deleted meanwhile.
            Timeout: the job has not ended within `timeout`, and is not affected. 0 asks once.
        """
        wait_s = check_wait(timeout)
        wait = Wait(
            self._cluster,
            self._topics,
            check_name("topic", topic),
            message_id=check_message_id(message_id),
            key=None if key is None else check_key(key),
            group=None if group is None else check_name("group", group),
        )
        if not wait_s:
            story = await self.story(topic, message_id, key=key, place=place, group=group)
            if story is None:
                raise wait.missing()
            if is_final(story):
                return story
        with anyio.move_on_after(wait_s):
            return await wait.run(_check_place(place))
        why = "" if wait.problem is None else f"; the last error was: {wait.problem.message}"
        raise Timeout(
            f"job {quoted(str(message_id))} is not known to have ended after {wait_s:g} s{why}"
        )

    # ---- pending events ----------------------------------------------------------------------

    async def pending(
        self,
        topic: str,
        *,
        start: Time | None = None,
        end: Time | None = None,
        key: Key | None = None,
        task: str | None = None,
    ) -> AsyncIterator[StoredEvent]:
        """Iterate over the unfired events due in [start, end), in order of due time.

        The listing is not a snapshot. An event rescheduled during iteration may appear twice or not
        at all; any other event that stays pending appears once. Filtering by `key` uses the
        key index of each partition that has the key. `task` selects the jobs whose header of that
        name has this value, and reads all events of the range.

        Raises:
            TypeError: a datetime is naive.
            NotFound: no such topic.
        """
        selector = self._selector(topic, start, end, key, task)
        listing = partial(list_pending, self._cluster, self._topics, topic, selector)
        async for event in self._topics.listed(topic, listing):
            yield event

    async def count_pending(
        self,
        topic: str,
        *,
        start: Time | None = None,
        end: Time | None = None,
        key: Key | None = None,
        task: str | None = None,
    ) -> int:
        """Count the unfired events due in [start, end).

        Arguments and errors are as for `pending`.
        """
        selector = self._selector(topic, start, end, key, task)
        count = partial(count_pending, self._cluster, self._topics, topic, selector)
        return await self._topics.read_all(topic, count)

    async def cancel(
        self,
        topic: str,
        message_id: MessageId,
        *,
        key: Key | None = None,
        place: tuple[int, int] | None = None,
        queued: bool = False,
        retries: bool = False,
        running: bool = False,
    ) -> ChangeResult:
        """Cancel a pending event so that it never fires.

        The result's `outcome` is final: "cancelled" (also if it was cancelled earlier),
        "already_fired" or "not_found". Pass the `key` the event was published with, if any.
        Without it, an id that was published under several keys is cancelled under all of them.
        With another key, the event is not found. `place` names just one of the id's events by its
        partition and offset, also after a split.

        With `queued`, an event that has fired is withdrawn from each group that has not started it.
        The outcome is then "cancelled" if no group had, and "partly_cancelled" if some had.
        `retries` does the same, and also stops a retry that waits. The event has then run, so the
        outcome is "partly_cancelled".

        `running` does what `retries` does, and also stops the attempts that are running. Their
        handlers are told, and the event never starts again. The call does not wait for them to end.

        Raises:
            NotFound: no such topic.
            Overloaded: the event was queued before a restart or failover, less than the topic's
                ack timeout ago. A consumer may still hold it.
        """
        reach = reach_of(queued=queued, retries=retries, running=running)
        return await self._change(topic, message_id, key, place, reach=reach)

    async def cancel_many(
        self, topic: str, events: Iterable[tuple[MessageId, Key | None]], *, queued: bool = False
    ) -> list[ChangeResult]:
        """Cancel several events at once, each by a pair of an id and a key; see `cancel`.

        The results are in the order of `events`. The call is not atomic: after an error, repeat it.
        """
        lookup = partial(BatchLookup, self._cluster, topic, check_names(topic, events))
        return await self._topics.routed(topic, lambda count: lookup(count).cancel(queued=queued))

    async def reschedule(
        self,
        topic: str,
        message_id: MessageId,
        *,
        at: Time | None = None,
        after: Duration | None = None,
        key: Key | None = None,
        place: tuple[int, int] | None = None,
    ) -> ChangeResult:
        """Change a pending event's due time. Without `at` or `after`, it becomes due now.

        The result's `outcome` is "rescheduled", "already_fired", "cancelled" or "not_found". The
        event's expiry does not change. `key` and `place` are as for `cancel`.

        Raises:
            TypeError: both `at` and `after` are given, or `at` is a naive datetime.
            InvalidArgument: the new time is past the event's expiry or the topic's `max_delay_ms`.
            NotFound: no such topic.
        """
        due_ms, _ = due_time(at, after, self._seams.now_ms)
        due_ms = NOW if due_ms is None else due_ms
        return await self._change(topic, message_id, key, place, due_ms=due_ms)

    async def _change(
        self,
        topic: str,
        message_id: MessageId,
        key: Key | None,
        place: tuple[int, int] | None,
        *,
        due_ms: int | None = None,
        reach: Reach = "pending",
    ) -> ChangeResult:
        change = partial(IdWalk.change, place=_check_place(place), due_ms=due_ms, reach=reach)
        outcome = await self._look_up(topic, message_id, key, change)
        return ChangeResult(text_id(check_message_id(message_id)), outcome)

    async def cancel_where(
        self,
        topic: str,
        *,
        start: Time | None = None,
        end: Time | None = None,
        key: Key | None = None,
        task: str | None = None,
        dry_run: bool = False,
        queued: bool = False,
        retries: bool = False,
        running: bool = False,
        period: CancelPeriod | None = None,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Cancel all pending events due in [start, end), and return their number.

        `queued`, `retries` and `running` also reach and count those that have fired, as in `cancel`.
        With `dry_run`, only count them. The count may be too low if a connection is lost during the
        call. A `period` is filled in with what `restore_cancelled` needs to undo the call,
        even if that fails halfway. `progress` is called after each page with the number so far.
        Other arguments and errors are as for `pending`.
        """
        reach = reach_of(queued=queued, retries=retries, running=running)
        selector = self._selector(topic, start, end, key, task, reach=reach)
        period = period or CancelPeriod()
        total, _ = await bulk.cancel(
            self._cluster.call,
            partial(walk, self._topics, topic, is_dry=bool(dry_run), key=selector.key),
            topic,
            selector,
            dry_run=bool(dry_run),
            cancel_id=period.cancel_id or self._ids.token().hex(),
            period=period,
            now_s=anyio.current_time,
            progress=progress,
        )
        return total

    async def restore_cancelled(
        self,
        topic: str,
        *,
        since: Time | None = None,
        until: Time | None = None,
        key: Key | None = None,
        start: Time | None = None,
        end: Time | None = None,
        overdue: Overdue | None = None,
        dry_run: bool = False,
        cancel_id: str | EllipsisType | None = ...,
        progress: Callable[[int], object] | None = None,
    ) -> RestoreResult:
        """Make the events of one bulk cancel, or all cancelled in [since, until), pending again.

        They keep their ids, keys, content, due times and expiry. This works for the topic's dedup
        window after a cancellation, and is safe to repeat. The result counts what was left alone.

        Args:
            topic: The topic.
            since: The inclusive lower bound of the cancel time.
            until: The exclusive upper bound.
            key: Restore only events with this key.
            start: Restore only events due at or after this time.
            end: Restore only events due before this time.
            overdue: What happens to events whose due time has passed: "deliver" or "skip".
            dry_run: Only count.
            cancel_id: From a `CancelPeriod`. Events that were cancelled again since are left alone.
            progress: Called after each page with the number of events so far. Without `overdue`,
                all events are checked first, so the number then starts again from 0.

        Raises:
            InvalidArgument: `cancel_id` is None or malformed.
            Conflict: some events are overdue, and `overdue` is not given. Nothing was restored.
            NotFound: no such topic.
        """
        if overdue not in (None, *OVERDUE_CHOICES):
            raise InvalidArgument(f'overdue must be "deliver" or "skip", not {overdue!r}')
        # None and "" are errors: a lost id must not restore everything.
        checked_id = None if cancel_id is ... else bulk.check_cancel_id(cancel_id)
        selector = self._selector(topic, start, end, key)
        since_ms = None if since is None else time_ms("since", since, self._seams.now_ms)
        until_ms = None if until is None else time_ms("until", until, self._seams.now_ms)
        result, _ = await bulk.restore(
            self._cluster.call,
            partial(walk, self._topics, topic, is_dry=bool(dry_run)),
            topic,
            selector,
            cancel_id=checked_id,
            since_ms=since_ms,
            until_ms=until_ms,
            overdue=overdue,
            dry_run=dry_run,
            new_token=self._ids.token,
            progress=progress,
        )
        return result

    async def erase(self, topic: str, *, key: Key, dry_run: bool = False) -> EraseResult:
        """Erase all events and dead letters of a key, for good, and return their numbers.

        Pending events are cancelled, and no reader gets any of the events afterwards. Their payloads
        and headers leave the disks later; see `erasure_status`. With `dry_run`, only count them.

        Raises:
            NotFound: no such topic.
        """
        where = check_name("topic", topic), check_key(key)
        events = 0
        pending = 0
        letters = 0
        after = None
        token = self._ids.token()
        while True:
            request = m.Erase(0, *where, after, bool(dry_run), token)
            done: m.Erased = await self._cluster.call(request)
            events = events + done.events
            pending = pending + done.pending
            letters += done.dead_letters
            if (after := done.next) is None:
                return EraseResult(events, pending, letters)

    async def erasure_status(self, topic: str) -> ErasureStatus:
        """Tell whether the bytes of a topic's erased events have left every replica's files.

        Raises:
            NotFound: no such topic.
        """
        return (await self._cluster.call(m.DescribeErasure(0, check_name("topic", topic)))).status

    def _selector(
        self,
        topic: str,
        start: Time | None,
        end: Time | None,
        key: Key | None,
        task: str | None = None,
        *,
        reach: Reach = "pending",
    ) -> m.Selector:
        """Validate the arguments of a call for many events."""
        check_name("topic", topic)
        return m.Selector(
            start_ms=MIN_TIME_MS if start is None else time_ms("start", start, self._seams.now_ms),
            end_ms=MAX_TIME_MS + 1 if end is None else time_ms("end", end, self._seams.now_ms),
            key=None if key is None else check_key(key),
            task=None if task is None else check_task(task),
            reach=reach,
        )

    async def _look_up[T](
        self,
        topic: str,
        message_id: MessageId,
        key: Key | None,
        run: Callable[[IdWalk], Awaitable[T]],
    ) -> T:
        """Validate the arguments, and call `run` with an `IdWalk` for the event.

        It is called again if the topic's partition count turns out to have changed.
        """
        check_name("topic", topic)
        raw_id = check_message_id(message_id)
        checked_key = None if key is None else check_key(key)
        lookup = partial(IdWalk, self._cluster.call_each, topic, raw_id, checked_key)
        return await self._topics.routed(topic, lambda count: run(lookup(count)))

    # ---- replay ------------------------------------------------------------------------------

    def replay(
        self,
        topic: str,
        *,
        by: str = "offset",
        start: Time | None = None,
        end: Time | None = None,
        partition: int | None = None,
        key: Key | None = None,
        follow: bool = False,
        speed: float | None = None,
        token: bytes | None = None,
        from_followers: bool = False,
    ) -> Replay:
        """Iterate over stored events, each once, without affecting any consumer group.

        The replay covers the events committed when it starts, and resumes automatically after a
        lost connection.

        Args:
            topic: The topic to read.
            by: The order. "offset" reads one partition after another in publish order. "published",
                "fired", "scheduled" and "cancelled" merge all partitions by that time. "offset" and
                "published" include cancelled events; "scheduled" omits them and uses the current due
                time of rescheduled events; "cancelled" has only those.
            start: The inclusive lower bound: an offset or a time, according to `by`.
            end: The exclusive upper bound.
            partition: Read only this partition.
            key: Read only events with this key.
            follow: Keep waiting for new events at the end.
            speed: Reproduce the original intervals between events, sped up by this factor.
            token: A `ReplayedEvent.token` to resume after. Pass the same other arguments as in the
                original call.
            from_followers: Read from in-sync followers, to take load off the leaders. The events
                are the same. A leader serves them if no follower can, and always serves the new
                events that `follow` waits for.

        Raises:
            InvalidArgument: an argument is invalid, or `follow` is used with by="scheduled".
            TypeError: a datetime is naive, or is used with by="offset".
        """
        options = replay_options(
            topic,
            by=by,
            start=start,
            end=end,
            key=key,
            partition=partition,
            now_ms=self._seams.now_ms,
            from_followers=from_followers,
        )
        return Replay(
            self._cluster,
            self._topics,
            lambda: next(self._streams),
            options,
            follow=check_follow(options.by, follow=follow),
            speed=check_speed(speed),
            places=options.places(token),
        )

    @asynccontextmanager
    async def tail(self, topic: str) -> AsyncIterator[Tail]:
        """Yield a `Tail` of the events that fire from now on, without joining a group.

        "Now" is the end of each partition when the block is entered, so no clock is involved, and
        an event published inside the block is never missed.

        Raises:
            NotFound: no such topic.
        """
        options = ReplayOptions(check_name("topic", topic), "fired", None, None, None, None)
        async with open_tail(
            self._cluster, self._topics, self._tasks, lambda: next(self._streams), options
        ) as events:
            yield events

    # ---- consuming ---------------------------------------------------------------------------

    @asynccontextmanager
    async def consume(
        self,
        topic: str,
        *,
        group: str,
        credits: int = 256,  # noqa: A002 - public API name
        mode: Mode | None = "ordered",
        start: Time = "earliest",
        max_runtime: Duration | None = None,
        buffer_bytes: int = BUFFER_BYTES,
        max_stall: Duration = 0,
        slots: int | None = None,
        reserves: bool = False,
    ) -> AsyncIterator[Subscription]:
        """Join a consumer group, and yield a `Subscription` that iterates over deliveries.

        Leaving the `async with` block releases buffered events for immediate redelivery.

        Args:
            topic: The topic to consume.
            group: The group to join. It is created if it does not exist.
            credits: The maximum number of events in flight, buffered or being processed.
            mode: "ordered" assigns each partition to one member at a time; "shared" delivers each
                event to any member; "keyed" does too, but only after the previous event of the same
                key was acked, dead-lettered or expired; "fair" is "shared" with keys taking turns.
                None joins an existing group in whatever mode it has, and makes a new one "ordered".
            start: Where a new group starts: "earliest", "latest", an aware datetime or epoch ms.
            max_runtime: How many seconds a lease is renewed inside `async with event:`. After that,
                the attempt has failed. The default is ten ack timeouts, and the minimum is one.
            buffer_bytes: A node sends no more while this much from it waits in the client's buffer.
            max_stall: How long this process may be unresponsive, as under a C call that holds the
                GIL, and keep its events. Leases then last at least 1.5 times as long. The events
                still move at once if the process dies, and after the ack timeout if its host does.
            slots: How many events the application works on at once. It is then sent only what it
                can start soon, and hands back what other members overtake. And whatever
                `max_stall` is, the events that a frozen process has not started move too.
            reserves: Whether the application prefetches with `poll(reserve=True)`. A key at its
                `key_concurrency` then goes on without a prefetched event while another member is idle.

        Raises:
            InvalidArgument: an argument is invalid.
            NotFound: no such topic.
            Conflict: the group exists with another `mode`, or belongs to Kafka consumers.
        """
        subscribe = partial(
            self._subscribe,
            topic,
            group,
            credits=credits,
            start=start,
            max_runtime=max_runtime,
            buffer_bytes=buffer_bytes,
            max_stall=max_stall,
            slots=slots,
            reserves=reserves,
        )
        joining = join_group(subscribe, self.group, topic, group, mode, if_new="ordered")
        async with joining as events:
            yield events

    @asynccontextmanager
    async def _subscribe(
        self,
        topic: str,
        group: str,
        *,
        mode: Mode,
        credits: int,  # noqa: A002 - as in `consume`
        start: Time,
        max_runtime: Duration | None,
        buffer_bytes: int,
        max_stall: Duration,
        slots: int | None,
        reserves: bool,
    ) -> AsyncIterator[Subscription]:
        """Join a group that is new or has the given mode; see `consume`."""
        options = SubscriptionOptions(
            check_name("topic", topic),
            check_name("group", group),
            check_mode(mode),
            check_start(start, "start", self._seams.now_ms()),
            self._seams.random_bytes(16).hex(),
            check_buffer_bytes(buffer_bytes),
            span_ms("max_stall", max_stall, MAX_DELAY_MS),
            *self._seams.process(),
            slots=0 if slots is None else check_count("slots", slots, 1, MAX_CREDITS),
            reserves=bool(reserves),
        )
        runtime_s = None
        if max_runtime is not None:
            runtime_s = span_ms("max_runtime", max_runtime, MAX_DELAY_MS) / 1000
        inbox = Inbox(
            check_credits(credits),
            runtime_s,
            self._isolation,
            options.slots,
            self._seams.uncounted_s,
        )
        membership = Membership(self._cluster, lambda: next(self._subscriptions), options, inbox)
        membership.begin(self._tasks)
        self._inboxes.append(inbox)
        sender = CommitSender(self._cluster, self._tasks, self._ids, options, membership, inbox)
        reporting = Reporting.of(
            self._reports, self._running, self._cluster.client_name, options, membership
        )
        transactor = Transactor(sender, self._seams, inbox, reporting)
        settlement = Settlement(membership, inbox, transactor, self._tasks)
        failure = None
        try:
            await membership.joined()
            log_tag(options)
            yield Subscription(settlement, self._tasks)
        except BaseException as error:
            failure = error
            raise
        finally:
            self._inboxes.remove(inbox)
            settlement.interruptions.end(failure)
            await reporting.leave(failure)

    # ---- administration ----------------------------------------------------------------------

    @property
    def dlq(self) -> DeadLetters:
        """The API for listing, retrying, redriving and purging dead letters."""
        return DeadLetters(self._cluster, self._topics, self._seams.now_ms)

    @property
    def schedules(self) -> Schedules:
        """The API for managing recurring schedules."""
        return Schedules(self._cluster, self._seams.now_ms, self._ids.token)

    @property
    def webhooks(self) -> Webhooks:
        """The API for managing webhooks."""
        return Webhooks(self._cluster, self._seams)

    @property
    def auth(self) -> AuthAdmin:
        """The API for managing users, roles and grants."""
        return AuthAdmin(self._cluster, self._seams)

    @property
    def cluster(self) -> ClusterAdmin:
        """The API for managing nodes, replicas and upgrades."""
        return ClusterAdmin(self._cluster)

    async def stats(self) -> NodeStats:
        """Return the statistics of one node and its topics, as shown by `chronos top`."""
        return (await self._cluster.call(m.Stats(0))).node

    async def delete_topic(self, name: str) -> None:
        """Permanently delete a topic with its groups, schedules and events, even pending ones.

        Its dead-letter topic is kept. A large topic's disk space is freed after the call has returned.

        Raises:
            NotFound: no such topic.
            Conflict: the topic is `protected`, or has connected consumers.
        """
        check_name("topic", name)
        await self._cluster.delete(m.DeleteTopic(0, name))
        self._topics.forget(name)

    async def groups(self, topic: str) -> list[GroupSummary]:
        """Return the consumer groups of a topic, sorted by name.

        Raises:
            NotFound: no such topic.
        """
        check_name("topic", topic)
        reply = await self._cluster.call(m.ListGroups(0, topic))
        return reply.groups

    async def group(self, topic: str, name: str) -> GroupInfo:
        """Return a consumer group's members, lag and progress in each partition.

        Raises:
            NotFound: no such topic or group.
        """
        check_name("topic", topic)
        check_name("group", name)
        reply = await self._cluster.call(m.DescribeGroup(0, topic, name))
        return reply.group

    async def create_group(
        self, topic: str, group: str, *, mode: GroupMode | None = None, start: Time = "earliest"
    ) -> GroupControls:
        """Create a group before its consumers start, so that retention keeps its events.

        An existing group stays where it is. `mode` and `start` are as for `consume`, and the mode
        may also be "kafka". By default, an existing group keeps its mode and a new one is "shared".

        Raises:
            NotFound: no such topic.
            Conflict: the group exists with another mode.
        """
        return await self._create_group(topic, group, mode, start, None)

    async def _create_group(
        self,
        topic: str,
        group: str,
        mode: GroupMode | None,
        start: Time,
        handler_rate: float | None,
    ) -> GroupControls:
        """Create a group unless it exists, and store a worker's `group_rate` with it, if given."""
        check_name("topic", topic)
        check_name("group", group)
        if mode is not None and mode != "kafka":
            check_mode(mode)
        place = check_start(start, "start", self._seams.now_ms())
        request = m.CreateGroup(0, topic, group, mode, place, handler_rate)
        return (await self._cluster.call(request)).controls

    async def pause_group(self, topic: str, group: str, *, reason: str = "") -> GroupControls:
        """Stop deliveries to a group until `resume_group`, without using any attempts.

        Running handlers finish, and members return the events that they have only buffered.

        Raises:
            NotFound: no such topic or group.
            Conflict: it is a Kafka group.
        """
        check_name("topic", topic)
        check_name("group", group)
        check_text("reason", reason, MAX_PAUSE_REASON_CHARS)
        return (await self._cluster.call(m.PauseGroup(0, topic, group, reason))).controls

    async def resume_group(self, topic: str, group: str) -> GroupControls:
        """Continue deliveries to a paused group. The errors are those of `pause_group`."""
        check_name("topic", topic)
        check_name("group", group)
        return (await self._cluster.call(m.ResumeGroup(0, topic, group))).controls

    async def evict_member(self, topic: str, group: str, member: str) -> None:
        """Disconnect a member that is frozen or gone, so that its events go to the other members.

        `member` is the `member` of a `GroupMember`. A process that is alive joins again.

        Raises:
            NotFound: no such topic, group or connected member.
        """
        check_name("topic", topic)
        check_name("group", group)
        if not (isinstance(member, str) and 0 < len(member) <= MAX_MEMBER_CHARS):
            raise InvalidArgument(
                f"member must be the name of a group's member, not {member!r:.40}"
            )
        await self._cluster.call(m.EvictMember(0, topic, group, member))

    async def update_group(
        self,
        /,
        topic: str,
        group: str,
        *,
        reset: Iterable[str] = (),
        **settings: float | str | None,
    ) -> GroupControls:
        """Change limits and retry settings of a live group, and keep its others.

        Args:
            topic: The group's topic.
            group: The group's name.
            reset: The settings to remove. Passing a setting as None does the same.
            **settings: `rate` limits the deliveries per second, and `concurrency` the
                unacknowledged events, of all members together. In a fair group, `key_rate` and
                `key_concurrency` do the same for each key. `max_attempts`, `ack_timeout_ms`,
                `backoff_ms` and `backoff_max_ms` replace the topic's, and `reconnect_grace_ms`
                the node's. With `history=True`, stories keep each attempt.

        Raises:
            NotFound: no such topic or group.
            InvalidArgument: a setting is unknown, out of bounds, or contradicts another.
            Conflict: it is a Kafka group.
        """
        check_name("topic", topic)
        check_name("group", group)
        request = m.UpdateGroup(0, topic, group, *check_group_settings(settings, reset))
        return (await self._cluster.call(request)).controls

    async def group_events(
        self,
        topic: str,
        group: str,
        *,
        state: ActiveState | None = None,
        status: ListedStatus | Iterable[ListedStatus] | None = None,
    ) -> AsyncIterator[GroupEvent]:
        """Iterate over the events that a group is "running" or "retrying"; by default, both.

        `status` selects by one or more statuses instead: "running", which includes the jobs that
        were acked early, "retrying", "failed" and "lost". Jobs that have succeeded cost nothing.

        The listing is in delivery order within each partition, and is not a snapshot.

        Raises:
            NotFound: no such topic or group.
        """
        check_name("group", group)
        request = listing_request(check_name("topic", topic), group, state, status)
        listing = partial(RowsInTurn, self._cluster, request, group_events_of)
        async for event in self._topics.listed(topic, lambda count: listing(range(count))):
            yield event

    async def retry_now(
        self, topic: str, group: str, *, ids: Iterable[MessageId] | None = None
    ) -> int:
        """Make a group's waiting retries due now, all or those of `ids`, and return their number.

        Raises:
            NotFound: no such topic or group.
        """
        check_name("group", group)
        if isinstance(ids, str | bytes | UUID):
            raise TypeError("ids must be a list of ids, not one id")
        raw_ids = None if ids is None else list(map(check_message_id, ids))
        check_name("topic", topic)
        everywhere = partial(walk, self._topics, topic, is_dry=False, at_once=IN_FLIGHT)
        total, _ = await bulk.retry_now(self._cluster.call, everywhere, topic, group, raw_ids)
        return total

    async def reset_group(
        self,
        topic: str,
        name: str,
        *,
        to: Time,
        dry_run: bool = False,
        force: bool = False,
    ) -> list[GroupMove]:
        """Move a group to "earliest", "latest", or the first event fired at or after a time.

        The group's leases, retries and attempt counts are discarded. `dry_run` only reports the
        effect. `force` resets a group with connected members: they continue from the new position,
        and their acks of earlier deliveries are ignored.

        Raises:
            NotFound: no such topic or group.
            Conflict: the group has members and `force` is not set.
            TypeError: `to` is a naive datetime.
        """
        check_name("topic", topic)
        check_name("group", name)
        place = check_start(to, "to", self._seams.now_ms())
        dry = bool(dry_run)
        forced = bool(force)
        reply = await self._cluster.call(m.ResetGroup(0, topic, name, place, dry, forced))
        return reply.moves

    async def delete_group(self, topic: str, name: str) -> None:
        """Delete a consumer group and its progress.

        Raises:
            NotFound: no such topic or group.
            Conflict: the group has members.
        """
        check_name("topic", topic)
        check_name("group", name)
        await self._cluster.delete(m.DeleteGroup(0, topic, name))


def _check_place(place: tuple[int, int] | None) -> tuple[int, int] | None:
    if place is None:
        return None
    if not isinstance(place, tuple | list) or len(place) != 2:
        raise InvalidArgument("place must be a pair of a partition and an offset")
    partition = check_count("the partition", place[0], 0, MAX_PARTITIONS_PER_TOPIC - 1)
    return partition, check_count("the offset", place[1], 0, 2**63 - 1)
