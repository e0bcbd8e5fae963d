"""Endpoints that erase a key's events, and tell when their bytes have left the disks."""

from typing import TYPE_CHECKING, Any, Final, TypeAlias

from msgspec.structs import asdict

from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import Cursor, Keyed, Name, Output
from chronosdb.node.frontends.http.openapi import object_type
from chronosdb.node.frontends.http.paging import Listing
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages.erasure import ErasePlace

routes: Final = Routes("Erasure")

_ERASING: Final = Listing[ErasePlace](ErasePlace)

if TYPE_CHECKING:
    _Replica: TypeAlias = dict[str, Any]
else:
    _Replica = object_type(m.WaitingReplica)


class Erasure(Keyed):
    """The key whose events and dead letters are erased. With `dry_run`, they are only counted."""

    dry_run: bool = False
    cursor: Cursor = ""


class Erased(Output):
    """The events erased, of which some were `pending`. If `more`, repeat with `next` as `cursor`."""

    events: int = 0
    pending: int = 0
    dead_letters: int = 0
    more: bool = False
    next: str | None = None


class ErasureStatus(Output):
    """Whether erased bytes have left all disks; else how many replicas wait, and the first 100."""

    done: bool
    waiting: int
    replicas: list[_Replica]


@routes.post("/topics/{topic}/erase")
async def erase_key(call: Call, topic: Name, body: Erasure) -> Erased:
    """Cancel a key's pending events, and erase the payloads and headers of all its events."""
    if (key := body.raw_key()) is None:
        raise InvalidArgument("give the key whose events are to be erased, as key or key_base64")
    result = Erased()
    token = call.random.randbytes(16)
    unfinished = (0, 0, 0)

    async def erase(_partition: int, after: ErasePlace | None) -> ErasePlace | None:
        nonlocal unfinished
        done = await call.session.erase(topic, key, after=after, dry_run=body.dry_run, token=token)
        unfinished = done.unfinished
        result.events += done.events
        result.pending += done.pending
        result.dead_letters += done.dead_letters
        return done.next

    result.next = await _ERASING.walk(call, [0], erase, body.cursor)
    result.events += unfinished[0]
    result.pending += unfinished[1]
    result.dead_letters += unfinished[2]
    result.more = result.next is not None
    return result


@routes.get("/topics/{topic}/erasure")
async def describe_erasure(call: Call, topic: Name) -> ErasureStatus:
    """Tell whether the bytes of a topic's erased events have left every replica's files."""
    status = (await call.retry(call.session.describe_erasure, topic)).status
    return ErasureStatus(status.done, status.waiting, list(map(asdict, status.replicas)))
