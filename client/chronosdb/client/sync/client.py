"""The blocking versions of `connect` and `Client`."""

import os
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from functools import partial
from typing import NamedTuple, Self, override

from chronosdb.client.administration.auth import AuthAdmin
from chronosdb.client.administration.cluster import ClusterAdmin
from chronosdb.client.administration.dead_letters import DeadLetters
from chronosdb.client.administration.schedules import Schedules
from chronosdb.client.administration.webhooks import Webhooks
from chronosdb.client.client import Client
from chronosdb.client.connect import connect as connect_async
from chronosdb.client.network.tls import Tls
from chronosdb.client.publishing.buffered import BufferedPublisher, Sent
from chronosdb.client.publishing.guard import Guard
from chronosdb.client.publishing.hooks import Publication, hooked, publish_hooks
from chronosdb.client.publishing.new_event import new_event
from chronosdb.client.publishing.publisher import reusing_call
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.errors import client_closed
from chronosdb.client.runtime.threads import new_lock
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.sync.client_thread import ClientThread, Connect
from chronosdb.client.sync.consuming import SyncSubscription
from chronosdb.client.sync.direct import DirectPublisher
from chronosdb.client.sync.portal import open_portal
from chronosdb.client.sync.tail import SyncTail
from chronosdb.client.sync.transaction import blocking_transaction
from chronosdb.client.sync.wrapper import SyncWrapper, blocking, streaming
from chronosdb.client.transaction import Transaction
from chronosdb.common.arguments import BUFFER_BYTES, check_acks, check_name
from chronosdb.common.json_payload import NO_JSON, payload_of
from chronosdb.common.reuse import check_reuse
from chronosdb.wire.choices import AckLevel, IfPending, Mode, Until
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.event import Data, Duration, Event, Key, MessageId, Meta, Time
from chronosdb.wire.messages import SplitStatus, TopicInfo


def connect(
    addresses: str,
    *,
    token: str | None = None,
    tls: Tls = False,
    timeout: Duration = 10.0,
    client_name: str | None = None,
    own_clock: bool = False,
    lazy: bool = False,
) -> SyncClient:
    """Connect to a node or cluster, and return a blocking client.

    The client stays open until `close`, the end of its `with` block or interpreter exit. In a
    forked child, it opens new connections on first use.

    With `lazy`, it connects when its `with` block is entered or on first use, and raises the errors
    of connecting then. The next use after such an error tries again.

    See `chronosdb.client.connect` for the other arguments and errors.
    """
    return _OwningClient(
        partial(
            connect_async,
            addresses,
            token=token,
            tls=tls,
            timeout=timeout,
            client_name=client_name,
            own_clock=own_clock,
        ),
        lazy=lazy,
    )


@asynccontextmanager
async def for_threads(db: Client) -> AsyncIterator[SyncClient]:
    """Yield a blocking client through which other threads use `db` during the block."""
    async with open_portal() as portal:
        yield SyncClient(Bridge(portal), db)


class SyncDeadLetters(SyncWrapper[DeadLetters]):
    """The blocking version of `DeadLetters`."""

    list = streaming(DeadLetters.list)
    inspect = blocking(DeadLetters.inspect)
    retry = blocking(DeadLetters.retry)
    redrive = blocking(DeadLetters.redrive)
    purge = blocking(DeadLetters.purge)


class SyncSchedules(SyncWrapper[Schedules]):
    """The blocking version of `Schedules`."""

    put = blocking(Schedules.put)
    get = blocking(Schedules.get)
    list = streaming(Schedules.list)
    pause = blocking(Schedules.pause)
    resume = blocking(Schedules.resume)
    trigger = blocking(Schedules.trigger)
    delete = blocking(Schedules.delete)
    preview = blocking(Schedules.preview)


class SyncClusterAdmin(SyncWrapper[ClusterAdmin]):
    """The blocking version of `ClusterAdmin`."""

    status = blocking(ClusterAdmin.status)
    topic = blocking(ClusterAdmin.topic)
    add = blocking(ClusterAdmin.add)
    drain = blocking(ClusterAdmin.drain)
    remove = blocking(ClusterAdmin.remove)
    transfer = blocking(ClusterAdmin.transfer)
    rebalance = blocking(ClusterAdmin.rebalance)
    set_replication = blocking(ClusterAdmin.set_replication)
    upgrade_status = blocking(ClusterAdmin.upgrade_status)
    finalize_upgrade = blocking(ClusterAdmin.finalize_upgrade)
    resume_restore = blocking(ClusterAdmin.resume_restore)


class SyncAuthAdmin(SyncWrapper[AuthAdmin]):
    """The blocking version of `AuthAdmin`."""

    create_user = blocking(AuthAdmin.create_user)
    update_user = blocking(AuthAdmin.update_user)
    rotate_token = blocking(AuthAdmin.rotate_token)
    delete_user = blocking(AuthAdmin.delete_user)
    users = blocking(AuthAdmin.users)
    grant = blocking(AuthAdmin.grant)
    revoke = blocking(AuthAdmin.revoke)
    put_role = blocking(AuthAdmin.put_role)
    delete_role = blocking(AuthAdmin.delete_role)
    roles = blocking(AuthAdmin.roles)
    can = blocking(AuthAdmin.can)
    whoami = blocking(AuthAdmin.whoami)


class SyncWebhooks(SyncWrapper[Webhooks]):
    """The blocking version of `Webhooks`."""

    create = blocking(Webhooks.create)
    get = blocking(Webhooks.get)
    list = blocking(Webhooks.list)
    update = blocking(Webhooks.update)
    rotate = blocking(Webhooks.rotate)
    delete = blocking(Webhooks.delete)


class SyncSent(SyncWrapper[Sent]):
    """A handle to a buffered event. `result()` blocks until the publish completes."""

    result = blocking(Sent.result)

    @property
    def event(self) -> Event:
        """The event being published."""
        return self._wrapped.event

    @property
    def done(self) -> bool:
        """Whether the publish has succeeded or failed."""
        return self._wrapped.done


class SyncPublisher(SyncWrapper[BufferedPublisher]):
    """The blocking version of `BufferedPublisher`."""

    flush = blocking(BufferedPublisher.flush)

    def send(
        self,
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
    ) -> SyncSent:
        """Buffer an event and return a handle to its result; see `BufferedPublisher.send`."""
        bridge = self._bridge
        publisher = self._wrapped
        bridge.check()
        sent = publisher._prepare(  # noqa: SLF001 - not public
            payload_of(payload, json),
            message_id=message_id,
            key=key,
            meta=meta,
            at=at,
            after=after,
            expires_at=expires_at,
            expires_after=expires_after,
        )
        try:
            if bridge.can_defer and publisher._reserve(sent):  # noqa: SLF001 - likewise
                bridge.defer(partial(publisher._enqueue, sent))  # noqa: SLF001 - likewise
                bridge.check()  # A client that closes just now may not flush this event.
            else:
                bridge.call(partial(publisher._add, sent))  # noqa: SLF001 - likewise
        except BaseException:
            bridge.defer(partial(publisher._abandon, sent))  # noqa: SLF001 - likewise
            raise
        return SyncSent(bridge, sent)


class SyncClient(SyncWrapper[Client]):
    """The blocking, thread-safe version of `Client`, with the same methods."""

    ping = blocking(Client.ping)
    stats = blocking(Client.stats)
    delete_topic = blocking(Client.delete_topic)
    topics = blocking(Client.topics)
    topic = blocking(Client.topic)
    _publish_on_loop = blocking(Client.publish)
    publish_many = blocking(Client.publish_many)
    get = blocking(Client.get)
    get_many = blocking(Client.get_many)
    story = blocking(Client.story)
    _locate_job = blocking(Client._locate_job)  # noqa: SLF001 - for typed tasks
    _result_at = blocking(Client._result_at)  # noqa: SLF001 - the same
    wait = blocking(Client.wait)
    pending = streaming(Client.pending)
    count_pending = blocking(Client.count_pending)
    cancel = blocking(Client.cancel)
    cancel_many = blocking(Client.cancel_many)
    cancel_where = blocking(Client.cancel_where)
    restore_cancelled = blocking(Client.restore_cancelled)
    reschedule = blocking(Client.reschedule)
    replay = streaming(Client.replay)
    groups = blocking(Client.groups)
    group = blocking(Client.group)
    create_group = blocking(Client.create_group)
    pause_group = blocking(Client.pause_group)
    resume_group = blocking(Client.resume_group)
    evict_member = blocking(Client.evict_member)
    update_group = blocking(Client.update_group)
    group_events = streaming(Client.group_events)
    retry_now = blocking(Client.retry_now)
    erase = blocking(Client.erase)
    erasure_status = blocking(Client.erasure_status)
    reset_group = blocking(Client.reset_group)
    delete_group = blocking(Client.delete_group)

    def publish(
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
        """Publish an event, and wait until it is on disk; see `Client.publish`."""
        if (direct := self._direct()) is None:
            return self._publish_on_loop(
                topic,
                payload,
                json=json,
                message_id=message_id,
                key=key,
                meta=meta,
                at=at,
                after=after,
                expires_at=expires_at,
                expires_after=expires_after,
                acks=acks,
                replace=replace,
                max_wait=max_wait,
                if_pending=if_pending,
                until=until,
                idempotency_key=idempotency_key,
                guard=guard,
            )
        client = self._wrapped
        ids = client._ids  # noqa: SLF001 - not public
        seams = client._seams  # noqa: SLF001 - not public
        reuse = check_reuse(replace, max_wait, if_pending, until)
        if reuse and message_id is None:
            raise reuse.missing_id("every event")
        event = new_event(
            payload_of(payload, json),
            message_id=ids.take(1)[0] if message_id is None else message_id,
            key=key,
            meta=meta,
            at=at,
            after=after,
            expires_at=expires_at,
            expires_after=expires_after,
            now_ms=seams.now_ms,
        )
        reusing = reusing_call(reuse, idempotency_key, ids, seams, guard)
        publish = direct.publish
        level = check_acks(acks)
        if not publish_hooks:
            return publish(check_name("topic", topic), event, level, reusing)
        with hooked(Publication(check_name("topic", topic), [event])) as call:
            call.results = [publish(topic, call.events[0], level, reusing)]
        return call.results[0]

    def _direct(self) -> DirectPublisher | None:
        """Return the `DirectPublisher` with which the calling thread can send, if there is one."""
        return None

    def close(self) -> None:
        """Flush open publishers, leave consumer groups and disconnect. Idempotent.

        This does nothing for the client that a `Worker` lends to a handler.

        Raises:
            ChronosError: buffered events failed, and nothing has raised their errors.
        """
        self._close()

    def _close(self) -> None:
        """Do nothing, because this client only borrows its connections."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        try:
            self.close()
        except ChronosError as failure:
            error = exc_info[1] if exc_info else None
            if not isinstance(error, Exception | KeyboardInterrupt):
                raise  # It also replaces a `SystemExit`, whose code may be 0.
            error.add_note(failure.message)

    @property
    def dlq(self) -> SyncDeadLetters:
        """The API for listing, retrying, redriving and purging dead letters."""
        return SyncDeadLetters(self._bridge, self._wrapped.dlq)

    @property
    def webhooks(self) -> SyncWebhooks:
        """The API for managing webhooks."""
        return SyncWebhooks(self._bridge, self._wrapped.webhooks)

    @property
    def auth(self) -> SyncAuthAdmin:
        """The API for managing users, roles and grants."""
        return SyncAuthAdmin(self._bridge, self._wrapped.auth)

    @property
    def cluster(self) -> SyncClusterAdmin:
        """The API for managing nodes, replicas and upgrades."""
        return SyncClusterAdmin(self._bridge, self._wrapped.cluster)

    @property
    def schedules(self) -> SyncSchedules:
        """The API for managing recurring schedules."""
        return SyncSchedules(self._bridge, self._wrapped.schedules)

    def transaction(self, id: MessageId | None = None) -> AbstractContextManager[Transaction]:  # noqa: A002
        """Commit several effects together, in a `with` block; see `Client.transaction`."""
        return blocking_transaction(self._bridge, self._wrapped.transaction(id))

    def create_topic(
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
        """Create a topic unless an identical one exists; see `Client.create_topic`."""
        # Not wrapped with `blocking`, because `**settings` could collide with `self`.
        create = partial(
            self._wrapped.create_topic,
            name,
            partitions,
            exist_ok=exist_ok,
            replication=replication,
            min_insync=min_insync,
            acks=acks,
            retention=retention,
            **settings,
        )
        return self._bridge.call(create)

    def update_topic(
        self,
        name: str,
        *,
        acks: AckLevel | None = None,
        retention: Duration | None = None,
        reset: Iterable[str] = (),
        **settings: int | str,
    ) -> TopicInfo:
        """Change the settings of a live topic; see `Client.update_topic`."""
        update = partial(
            self._wrapped.update_topic,
            name,
            acks=acks,
            retention=retention,
            reset=reset,
            **settings,
        )
        return self._bridge.call(update)

    def split_topic(
        self,
        name: str,
        partitions: int,
        *,
        max_pause: Duration | None = None,
        dry_run: bool = False,
        wait: bool = True,
        on_progress: Callable[[SplitStatus], None] | None = None,
    ) -> SplitStatus:
        """Multiply a topic's partitions while it is in use; see `Client.split_topic`.

        `on_progress` is called in the client's own thread, and must not call the client.
        """
        split = partial(
            self._wrapped.split_topic,
            name,
            partitions,
            max_pause=max_pause,
            dry_run=dry_run,
            wait=wait,
            on_progress=on_progress,
        )
        return self._bridge.call(split)

    def split_status(self, name: str) -> SplitStatus:
        """Return the status of a topic's present or last split; see `Client.split_status`."""
        return self._bridge.call(partial(self._wrapped.split_status, name))

    def cancel_split(self, name: str) -> SplitStatus:
        """Give up a topic's split; see `Client.cancel_split`."""
        return self._bridge.call(partial(self._wrapped.cancel_split, name))

    @contextmanager
    def publisher(
        self,
        topic: str,
        *,
        linger: Duration = 0.005,
        max_batch: int = 1000,
        max_buffered: int = 10_000,
        acks: AckLevel | None = None,
        strict: bool = False,
        max_buffered_bytes: int | None = None,
    ) -> Iterator[SyncPublisher]:
        """Open a publisher that batches single events; see `Client.publisher`."""
        publisher = self._wrapped.publisher(
            topic,
            linger=linger,
            max_batch=max_batch,
            max_buffered=max_buffered,
            acks=acks,
            strict=strict,
            max_buffered_bytes=max_buffered_bytes,
        )
        with self._bridge.enter(publisher, complete_on_close=True) as sends:
            yield SyncPublisher(self._bridge, sends)

    @contextmanager
    def tail(self, topic: str) -> Iterator[SyncTail]:
        """Yield an iterator of the events that fire from now on; see `Client.tail`."""
        with self._bridge.enter(self._wrapped.tail(topic)) as events:
            yield SyncTail(self._bridge, events)

    @contextmanager
    def consume(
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
    ) -> Iterator[SyncSubscription]:
        """Join a consumer group and yield an iterator of deliveries; see `Client.consume`."""
        subscription = self._wrapped.consume(
            topic,
            group=group,
            credits=credits,
            mode=mode,
            start=start,
            max_runtime=max_runtime,
            buffer_bytes=buffer_bytes,
            max_stall=max_stall,
            slots=slots,
            reserves=reserves,
        )
        with self._bridge.enter(subscription) as events:
            yield SyncSubscription(self._bridge, events)


class _Connected(NamedTuple):
    thread: ClientThread
    bridge: Bridge
    client: Client
    direct: DirectPublisher


class _OwningClient(SyncClient):
    """A blocking client that has its own thread and connections in each process that uses it.

    It overrides no public method, so that patching one of `SyncClient` intercepts its calls.
    """

    def __init__(self, connect: Connect, *, lazy: bool) -> None:
        self._connect = connect
        self._closed = False
        #: Both are keyed by process id, because a fork loses threads and can copy a held lock.
        self._connected: dict[int, _Connected] = {}
        self._locks: dict[int, AbstractContextManager[object]] = {}
        self._lazy = lazy
        if not lazy:
            self._in_this_process()

    @override
    def __enter__(self) -> Self:
        if self._lazy:
            self._in_this_process()
        return self

    @property
    @override
    def _bridge(self) -> Bridge:
        return self._in_this_process().bridge

    @property
    @override
    def _wrapped(self) -> Client:
        return self._in_this_process().client

    @override
    def _direct(self) -> DirectPublisher:
        return self._in_this_process().direct

    @override
    def _close(self) -> None:
        self._closed = True
        if connected := self._connected.get(os.getpid()):
            connected.thread.close()

    def _in_this_process(self) -> _Connected:
        """Return this process's thread and client, and connect first if it has none."""
        process = os.getpid()
        if process not in self._connected:
            with self._locks.setdefault(process, new_lock()):
                if self._closed:
                    raise client_closed()
                if process not in self._connected:
                    thread = ClientThread(self._connect)
                    bridge, client = thread.start()
                    direct = DirectPublisher(bridge, client)
                    self._connected = {process: _Connected(thread, bridge, client, direct)}
        return self._connected[process]
