"""The conditions of a replacement, which the node checks as part of the publish."""

from collections.abc import Callable, Iterable
from functools import partial

from chronosdb.common.arguments import check_name
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import MessageId, Meta, check_message_id
from chronosdb.wire.messages.events import MAX_GUARD_IDS
from chronosdb.wire.meta import encode_meta


class Guard:
    """Conditions for `publish(replace=True, guard=...)`, which the node checks for the caller.

    They save a look-up before the publish. If a condition does not hold, the publish raises
    `Conflict` and stores nothing. Publishing the same content as the id's newest event counts as a
    duplicate. A guard needs the grant `read` on each topic that it names.

    Args:
        headers: A pending event with the id must have these headers, and the same key. With None,
            the id must not be pending.
        absent: Up to 1,024 pairs of a topic and an id that must not be pending, in the partition
            that the event's key, or else that id, selects. They are checked just before the
            write, not atomically with it. A topic that does not exist passes.

    Raises:
        InvalidArgument: an argument is invalid.
    """

    def __init__(
        self, headers: Meta | None = None, absent: Iterable[tuple[str, MessageId]] = ()
    ) -> None:
        places = [(check_name("topic", topic), check_message_id(name)) for topic, name in absent]
        if len(places) > MAX_GUARD_IDS:
            raise InvalidArgument(f"a guard takes at most {MAX_GUARD_IDS} ids, not {len(places)}")
        encoded = None if headers is None else encode_meta(headers)
        self._request = partial(m.ReuseIds, guard=m.Conditions(encoded, places))


def request_of(guard: Guard) -> Callable[..., m.ReuseIds]:
    """Return the constructor of a guard's request."""
    return guard._request  # noqa: SLF001 - not part of the public API
