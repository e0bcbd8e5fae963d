"""Validation of replay arguments."""

import datetime as dt
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, get_args

from chronosdb.common.arguments import check_count, check_name, time_ms
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Key, Time, check_key
from chronosdb.wire.limits import MAX_PARTITIONS_PER_TOPIC
from chronosdb.wire.messages.replay import ReplayBy, ReplayPlace
from chronosdb.wire.replay_token import TOKEN_VERSION, Token, decode_token, encode_token

ORDERS: Final[tuple[ReplayBy, ...]] = get_args(ReplayBy)


@dataclass(frozen=True, slots=True)
class ReplayOptions:
    """The selection and order of a replay. The range is [start, end); None is unbounded."""

    topic: str
    by: ReplayBy
    #: Epoch ms, or offsets when `by` is "offset".
    start: int | None
    end: int | None
    key: bytes | None
    partition: int | None
    #: Not part of a resume token, which is valid on every replica.
    from_followers: bool = False

    def token(self, places: Mapping[int, ReplayPlace]) -> bytes:
        """Build a token for resuming a replay, from its options and each partition's progress."""
        return encode_token(self._token(places))

    def places(self, token: bytes | None) -> dict[int, ReplayPlace]:
        """Decode a resume token into the point at which the replay continues in each partition.

        Raises:
            InvalidArgument: the token is malformed or belongs to a replay with other options.
        """
        if token is None:
            return {}
        if not isinstance(token, bytes):
            raise InvalidArgument(f"token must be bytes, not {type(token).__name__}")
        found = decode_token(token)
        if found != self._token(found.places):
            raise InvalidArgument(
                f"the token belongs to a replay of {found.topic!r} by {found.by!r} from"
                f" {found.start} to {found.end}, key {found.key!r}, partition {found.partition};"
                " pass the same arguments to resume it"
            )
        return found.places

    def _token(self, places: Mapping[int, ReplayPlace]) -> Token:
        return Token(
            TOKEN_VERSION,
            self.topic,
            self.by,
            self.start,
            self.end,
            self.key,
            self.partition,
            dict(places),
        )


def replay_options(
    topic: str,
    *,
    by: str,
    start: Time | None,
    end: Time | None,
    key: Key | None,
    partition: int | None,
    now_ms: Callable[[], int],
    from_followers: bool = False,
) -> ReplayOptions:
    """Validate the arguments of `Client.replay`.

    Raises:
        InvalidArgument: an argument is invalid.
        TypeError: a datetime is naive, or is used with by="offset".
    """
    order = next((known for known in ORDERS if known == by), None)
    if order is None:
        raise InvalidArgument(f"the argument by must be one of {', '.join(ORDERS)}, not {by!r}")
    bound = _offset if order == "offset" else partial(time_ms, now_ms=now_ms)
    return ReplayOptions(
        check_name("topic", topic),
        order,
        None if start is None else bound("start", start),
        None if end is None else bound("end", end),
        None if key is None else check_key(key),
        None
        if partition is None
        else check_count("partition", partition, 0, MAX_PARTITIONS_PER_TOPIC - 1),
        from_followers,
    )


def check_follow(order: ReplayBy, *, follow: bool) -> bool:
    """Validate the `follow` option, which makes a replay keep waiting for new events.

    The option is rejected for a replay in order of due time (by="scheduled").
    """
    if follow and order == "scheduled":
        raise InvalidArgument(
            "by='scheduled' cannot follow (wait for) new events, because they could arrive"
            " out of due-time order; turn off follow, or use by='published' or by='fired'"
        )
    return follow


def check_speed(speed: object) -> float | None:
    """Validate a replay's speed factor. None disables pacing.

    Raises:
        InvalidArgument: `speed` is not a positive, finite number.
    """
    if speed is None:
        return None
    if isinstance(speed, bool) or not isinstance(speed, (int, float)):
        raise InvalidArgument(f"speed must be a number, not {type(speed).__name__}")
    if not 0 < speed < math.inf:
        raise InvalidArgument(f"speed must be above 0 and finite, not {speed}")
    return float(speed)


def _offset(what: str, value: Time) -> int:
    if isinstance(value, dt.datetime):
        raise TypeError("by='offset' takes offsets (int) as start and end, not datetimes")
    return check_count(f"{what}, an offset,", value, 0, 2**63 - 1)
