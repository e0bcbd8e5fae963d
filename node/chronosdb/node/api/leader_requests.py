"""Declares the client requests that need only to be authorized and run on a partition's leader."""

from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from chronosdb.node.api.access import Action, Permission
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_its_group, on_its_topic
from chronosdb.node.broker.router import SCAN, Traffic
from chronosdb.node.partition.partition import Partition
from chronosdb.wire import messages as m

type Handler[Q: m.Call[Any]] = Callable[[Backend, Partition, Q], Awaitable[m.Message]]


class LeaderRequest(NamedTuple):
    """The operation that sends one kind of request to the leader, and its handler there."""

    send: Callable[[Any, Any], Awaitable[Any]]
    handler: Handler[Any]
    traffic: Traffic


#: The requests that `Session.on_leader` takes.
LEADER_REQUESTS: Final[dict[type[m.Call[Any]], LeaderRequest]] = {}


def on_leader[Q: m.Call[Any]](
    name: str,
    kind: type[Q],
    action: Action,
    traffic: Traffic = SCAN,
    *,
    also: Callable[..., tuple[Permission, ...]] | None = None,
    audited: bool | Callable[[Q], bool] = False,
    check: Callable[[Q], None] | None = None,
    is_long: Callable[[Q], bool] | None = None,
) -> Callable[[Handler[Q]], Handler[Any]]:
    """Declare an `operation` that only runs a function on the leader of a request's partition.

    Args:
        name: The operation's name in denials and in the audit log.
        kind: The request, whose field types define the bounds.
        action: The access that it needs to its topic, or for `CONSUME`, to its group.
        traffic: The limits that apply when it is forwarded.
        also: Returns any further permissions needed, given the session and the request.
        audited: Whether calls go to the audit log, or a function that tells which do.
        check: Raises InvalidArgument for fields that contradict each other.
        is_long: Tells which requests are forwarded as `SCAN` traffic instead.
    """
    resource = on_its_group if action is Action.CONSUME else on_its_topic

    @operation(action, resource, kind, also, name=name, audited=audited)
    async def send(session: BaseSession, request: Any) -> Any:
        if check is not None:
            check(request)
        own = SCAN if is_long is not None and is_long(request) else None
        return await session._router.call(request, own, forward=session.forwards)  # noqa: SLF001

    def register(handler: Handler[Q]) -> Handler[Q]:
        LEADER_REQUESTS[kind] = LeaderRequest(send, handler, traffic)
        return handler

    return register
