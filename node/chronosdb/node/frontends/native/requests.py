"""Translates native protocol requests into session calls, and their results into responses."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import asdict, replace

from chronosdb.node.api.access import ANONYMOUS, Credentials
from chronosdb.node.api.base_session import Sink, Work
from chronosdb.node.api.service import Service, Session
from chronosdb.node.runtime.streams import Stream
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError, ChronosError, ProtocolError
from chronosdb.wire.limits import PROTOCOL_VERSION

#: Leader changes are announced for at most this many topics per connection. For other topics the
#: client learns of a change from `NotLeader`.
_FOLLOWED_MAX: Final = 1_000


class Route(NamedTuple):
    """The session method that serves a request type, and the function that builds its response."""

    operation: Callable[..., Awaitable[Any]]
    #: Wraps a plain result. Not needed if the operation returns None or a response struct.
    response: Callable[[int, Any], m.Answer] | None = None


#: Operations that never wait. They complete before the next request is read.
_IMMEDIATE: Final[dict[type, Route]] = {
    m.Extend: Route(Session.extend),
    m.Release: Route(Session.release),
    m.Claim: Route(Session.claim, m.Claimed),
    m.Recall: Route(Session.recall_credits, m.Recalled),
    m.Unsubscribe: Route(Session.unsubscribe),
    m.ListTopics: Route(Session.list_topics, m.TopicsReply),
    m.DescribeTopic: Route(Session.describe_topic),
}
#: Operations that are queued in request order and complete through a callback, without a task.
_PIPELINED: Final[dict[type, Route]] = {
    m.Get: Route(Session.submit_get),
    m.Change: Route(Session.submit_change, m.Changed),
    m.Ack: Route(Session.submit_ack),
    m.Nack: Route(Session.submit_nack),
}
#: Operations that may wait, and therefore run in their own task.
_CONCURRENT: Final[dict[type, Route]] = {
    m.ListPending: Route(Session.list_pending),
    m.LocateReplay: Route(Session.locate_replay),
    m.CountPending: Route(Session.count_pending, m.Counted),
    m.CancelWhere: Route(Session.cancel_where),
    m.CreateTopic: Route(Session.create_topic),
    m.UpdateTopic: Route(Session.update_topic),
    m.DeleteTopic: Route(Session.delete_topic),
    m.ListGroups: Route(Session.list_groups, m.GroupsReply),
    m.DescribeGroup: Route(Session.describe_group, m.GroupReply),
    m.ResetGroup: Route(Session.reset_group, m.GroupMoved),
    m.DeleteGroup: Route(Session.delete_group),
    m.ListDeadLetters: Route(Session.list_dead_letters),
    m.SettleDeadLetters: Route(Session.settle_dead_letters),
    m.RetryDeadLetters: Route(Session.retry_dead_letters),
    m.PutSchedule: Route(Session.put_schedule),
    m.GetSchedule: Route(Session.get_schedule, m.ScheduleReply),
    m.ListSchedules: Route(Session.list_schedules),
    m.PauseSchedule: Route(Session.pause_schedule, m.ScheduleReply),
    m.DeleteSchedule: Route(Session.delete_schedule),
    m.PreviewSchedule: Route(Session.preview_schedule, m.Preview),
    m.ReadTimeline: Route(Session.timeline, m.TimelineReply),
    m.Stats: Route(Session.stats, m.StatsReply),
    m.DescribeCluster: Route(Session.describe_cluster),
    m.AddNode: Route(Session.add_node),
    m.DrainNode: Route(Session.drain_node, m.Moves),
    m.RemoveNode: Route(Session.remove_node, m.Moves),
    m.TransferLeader: Route(Session.transfer_leader),
    m.Rebalance: Route(Session.rebalance, m.Moves),
    m.SetReplication: Route(Session.set_replication, m.Moves),
    m.DescribeUpgrade: Route(Session.describe_upgrade, m.UpgradeReply),
    m.FinalizeUpgrade: Route(Session.finalize_upgrade, m.UpgradeReply),
    m.ReadMetadata: Route(Session.read_metadata),
    m.DescribeLog: Route(Session.describe_log),
    m.ReadLog: Route(Session.read_log),
    m.CreateUser: Route(Session.create_user, m.UserReply),
    m.UpdateUser: Route(Session.update_user, m.UserReply),
    m.RevokeGrants: Route(Session.revoke_grants),
    m.RotateToken: Route(Session.rotate_token, m.UserReply),
    m.DeleteUser: Route(Session.delete_user),
    m.ListUsers: Route(Session.list_users, m.UsersPage),
    m.PutRole: Route(Session.put_role),
    m.DeleteRole: Route(Session.delete_role),
    m.ListRoles: Route(Session.list_roles, m.RolesPage),
    m.CheckAccess: Route(Session.check_access, m.AccessReply),
}


class Requests:
    """The request handler of one connection."""

    def __init__(
        self, service: Service, welcome: Callable[[], m.Welcome], sink: Sink, stream: Stream
    ) -> None:
        #: Replaced by the client's own session during the handshake.
        self.session = service.session(ANONYMOUS)
        self._login = partial(service.login, sink=sink, prevalidated=True)
        self._stream = stream
        self._welcome = welcome
        self._send = sink.send
        self._client_name = ""
        #: Topics whose leader changes are announced to the client.
        self._followed: set[str] = set()
        #: The total size of the publishes that await a response.
        self.inflight_bytes = 0
        #: The number of requests that await a response.
        self.unanswered = 0
        #: Whether the client sends keepalive pings, so that silence suggests a failure.
        self.pinged = False

    async def handle(self, message: m.Message) -> Work | None:
        """Start handling a request other than a publish. Errors are sent as responses.

        If the request needs a task of its own, return the async function to run in that task.

        Raises:
            ProtocolError: the client uses another protocol version.
        """
        number: int | None = getattr(message, "request", None)
        if number is None:
            with suppress(AuthError):  # There is no response in which to report a denial.
                await self._notify(message)
            return None
        self.unanswered += 1
        try:
            return await self._start(number, message)
        except ChronosError as error:
            self._respond(number, None, error)
            return None

    def publish(self, message: m.Publish | m.Replace) -> Work | None:
        """Queue a publish. If work is returned, it must finish before the next request starts."""
        nbytes = len(message.batch)
        self.unanswered += 1
        self.inflight_bytes += nbytes
        done = partial(self._published, message.request, nbytes)
        submit = self.session.submit_publish
        if type(message) is m.Replace:
            submit = partial(self.session.submit_replace, token=message.token)
        try:
            work = submit(
                message.topic,
                message.partition,
                message.batch,
                acks=message.acks,
                partitions=message.partitions,
                done=done,
            )
        except ChronosError as error:
            done(error)
            return None
        if message.topic not in self._followed:
            self._follow(message.topic)
        return work

    def _published(self, number: int, nbytes: int, result: m.Published | ChronosError) -> None:
        self.inflight_bytes -= nbytes
        self._respond(number, None, result)

    def leaders_changed(self, topics: frozenset[str]) -> None:
        """Tell the client that partition leaders changed, for each of `topics` that it uses."""
        for topic in sorted(self._followed & topics):
            self._send(m.LeadersChanged(topic))

    async def _notify(self, message: m.Message) -> None:
        """Handle a client's handshake, flow-control or end-of-replay message."""
        match message:
            case m.Credit():
                await self.session.grant_credits(message.subscription, message.credits)
            case m.Idle():
                await self.session.report_idle(message.subscription)
            case m.ReplayCredit():
                await self.session.grant_replay_credit(message.stream, message.credit)
            case m.ReplayEnd():
                await self.session.end_replay(message.stream)
            case m.Hello():
                if message.version != PROTOCOL_VERSION:
                    raise ProtocolError(
                        f"unsupported protocol version {message.version}; this node speaks"
                        f" {PROTOCOL_VERSION}"
                    )
                self._client_name = message.client
                await self._authenticate(message.token)

    async def _authenticate(self, token: str | None) -> None:
        credentials = Credentials(
            token, self._stream.certificate_name(), self._stream.remote_host()
        )
        try:
            self.session = await self._login(credentials)
        except ChronosError as error:
            self._send(m.Failed(0, error.code, error.message, error.retryable, error.details))
            self._send(m.Closing(error.message))
        else:
            self._send(self._welcome())

    async def _start(self, number: int, message: m.Message) -> Work | None:
        work: Work | None = None
        if route := _PIPELINED.get(type(message)):
            done = partial(self._respond, number, route.response)
            work = await route.operation(self.session, **_arguments(message), done=done)
        elif route := _IMMEDIATE.get(type(message)):
            await self._call(number, route, message)
        elif route := _CONCURRENT.get(type(message)):
            work = partial(self._call, number, route, message)
        elif isinstance(message, (m.Commit, m.Transact)):
            work = self._transaction(message)
        elif isinstance(message, m.Subscribe):
            done = partial(self._respond, number, None)
            work = await self.session.submit_subscribe(message, client=self._client_name, done=done)
            self._follow(message.topic)
        elif isinstance(message, m.FollowerReplay):
            self._respond(number, m.ReplayOpened, await self.session.open_follower_replay(message))
        elif isinstance(message, m.Replay):
            self._respond(number, m.ReplayOpened, await self.session.open_replay(message))
        elif isinstance(message, m.Ping):
            self.pinged = True
            self._respond(number, m.Pong, self._welcome().server_ms)
        else:
            assert isinstance(message, m.Pong), f"no route for {type(message).__name__}"
            self.unanswered -= 1  # A response to the node's own ping.
        return work

    def _transaction(self, message: m.Commit | m.Transact) -> Work:
        route = Route(Session.commit) if isinstance(message, m.Commit) else Route(Session.transact)
        size = sum(len(one.batch) for one in message.effects)
        self.inflight_bytes += size

        async def work() -> None:
            await self._call(message.request, route, message)
            self.inflight_bytes -= size

        return work

    async def _call(self, number: int, route: Route, message: m.Message) -> None:
        try:
            result = await route.operation(self.session, **_arguments(message))
        except ChronosError as error:
            result = error
        if isinstance(result, m.TopicReply):
            self._follow(result.topic.name)
        self._respond(number, route.response, result)

    def _respond(
        self, number: int, wrap: Callable[[int, Any], m.Answer] | None, result: Any
    ) -> None:
        self.unanswered -= 1
        if isinstance(result, ChronosError):
            self._send(
                m.Failed(number, result.code, result.message, result.retryable, result.details)
            )
        elif wrap is not None:
            self._send(wrap(number, result))
        else:
            self._send(m.Done(number) if result is None else replace(result, request=number))

    def _follow(self, topic: str) -> None:
        if len(self._followed) < _FOLLOWED_MAX:
            self._followed.add(topic)


def _arguments(message: m.Message) -> dict[str, Any]:
    arguments = asdict(message)
    del arguments["request"]
    return arguments
