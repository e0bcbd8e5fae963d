"""Validation of incoming Raft messages, before they can affect any state."""

from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any, TypeAlias

from chronosdb.raft.consensus.transport import Message
from chronosdb.raft.errors import BadMessageError
from chronosdb.raft.limits import ENTRY_BYTES_MAX, INTEGER_MAX

_Check: TypeAlias = Callable[[Any], bool]

#: An entry's first byte: 0 for a command, 1 for a new leader's empty entry. PySyncObj's membership
#: and code version entries are unused: voters change through a command (`voters.py`).
COMMAND_KIND = 0
_ENTRY_KINDS = (COMMAND_KIND, 1)


def _number(value: Any) -> bool:
    return type(value) is int and 0 <= value <= INTEGER_MAX


def _number_or_none(value: Any) -> bool:
    return value is None or _number(value)


def _flag(value: Any) -> bool:
    return type(value) is bool


def _entries(value: Any) -> bool:
    return isinstance(value, list | tuple) and all(_is_entry(entry) for entry in value)


def _is_entry(value: Any) -> bool:
    match value:
        case [bytes(command), index, term]:
            return (
                0 < len(command) <= ENTRY_BYTES_MAX
                and command[0] in _ENTRY_KINDS
                and _number(index)
                and _number(term)
            )
    return False


def _snapshot_chunk(value: Any) -> bool:
    match value:
        case None:
            return True
        case [bytes(), bool(), bool(), position]:
            return _number(position)
    return False


_VOTE: Mapping[str, _Check] = {
    "term": _number,
    "last_log_index": _number,
    "last_log_term": _number,
}
_ENTRIES: Mapping[str, _Check] = {
    "term": _number,
    "commit_index": _number,
    "entries": _entries,
    "prevLogIdx": _number_or_none,
    "prevLogTerm": _number_or_none,
}
_SNAPSHOT: Mapping[str, _Check] = {
    "term": _number,
    "commit_index": _number,
    "serialized": _snapshot_chunk,
}
_ACK: Mapping[str, _Check] = {
    "term": _number,
    "next_node_idx": _number,
    "reset": _flag,
    "success": _flag,
}
_TERM: Mapping[str, _Check] = {"term": _number}
_PRE_VOTE_RESPONSE: Mapping[str, _Check] = {"term": _number, "asked": _number, "granted": _flag}

#: Message type -> allowed field sets. PySyncObj's forwarded commands and split entries are never
#: sent, so they are deliberately rejected.
_SHAPES: Mapping[str, tuple[Mapping[str, _Check], ...]] = {
    "request_vote": (_VOTE,),
    "response_vote": (_TERM,),
    "append_entries": (_ENTRIES, _SNAPSHOT),
    "next_node_idx": (_ACK,),
    "timeout_now": (_TERM,),
    # Extensions that PySyncObj never sees.
    "pre_vote": (_VOTE,),
    "pre_vote_answer": (_PRE_VOTE_RESPONSE,),
    "outdated": (_TERM,),
}


def check(message: Message) -> None:
    """Raise BadMessageError unless `message` has exactly the fields of its type, well typed."""
    kind = message.get("type")
    if not isinstance(kind, str) or kind not in _SHAPES:
        raise BadMessageError(f"unknown Raft message type {kind!r:.40}")
    names = message.keys() - {"type"}
    for shape in _SHAPES[kind]:
        if names == shape.keys() and all(ok(message[name]) for name, ok in shape.items()):
            _check_order(message.get("entries") or ())
            return
    raise BadMessageError(f"Raft message {kind} has missing, extra or invalid fields")


def _check_order(entries: Any) -> None:
    for (_, index, term), (_, next_index, next_term) in pairwise(entries):
        if next_index != index + 1 or next_term < term:
            raise BadMessageError("the entries of a Raft message are out of order")
