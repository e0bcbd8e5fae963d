"""Topic names, and the group names under which Kafka's group ids are stored.

A group id is any text. One that is no valid name keeps its valid beginning, so that a grant for a
prefix still covers it. The rest is escaped, or hashed if the name would be too long.
"""

import re
from hashlib import blake2b
from typing import Final
from urllib.parse import unquote

from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.wire.limits import MAX_NAME_CHARS, NAME_PATTERN
from chronosdb.wire.text import quoted

_ESCAPED: Final = ".esc."
_HASHED: Final = ".hash."
_INVALID: Final = re.compile(r"[^A-Za-z0-9._-]|\Z")
#: Includes the dot, so that the last marker in a name is the real one.
_TO_ESCAPE: Final = re.compile(rb"[^A-Za-z0-9-]")


def is_name(text: str) -> bool:
    """Return whether a topic or group may have this name."""
    return re.match(NAME_PATTERN, text) is not None


def topic_name(name: str) -> str:
    """Return `name` if a topic may have it, or raise KafkaError."""
    if not is_name(name):
        message = f"invalid topic name {quoted(name)}: use only A-Z a-z 0-9 . _ -"
        raise KafkaError(ErrorCode.invalid_topic_exception, message)
    return name


def group_name(group_id: str) -> str:
    """Return the name of the group with this id. Raises KafkaError if the id is empty."""
    if is_name(group_id):
        return group_id
    if not group_id:
        raise KafkaError(ErrorCode.invalid_group_id, "the group id is empty: set group.id")
    head = _INVALID.split(group_id, maxsplit=1)[0]
    rest = group_id[len(head) :][:MAX_NAME_CHARS].encode()
    name = head + _ESCAPED + _TO_ESCAPE.sub(lambda found: b"_%02X" % found[0][0], rest).decode()
    if len(name) <= MAX_NAME_CHARS:
        return name
    suffix = _HASHED + blake2b(group_id.encode(), digest_size=16).hexdigest()
    return head[: MAX_NAME_CHARS - len(suffix)] + suffix


def group_id_of(name: str) -> str:
    """Return an id that selects the named group: the original one, unless that was hashed."""
    head, _, rest = name.rpartition(_ESCAPED)
    group_id = head + unquote(rest.replace("_", "%"))
    return group_id if group_id and group_name(group_id) == name else name
