"""Filters on Raft messages that work around safety bugs in PySyncObj. They have no side effects.

raft/README.md lists all the workarounds, as G1 to G6. Three are not in this module:

- G3, for commands forwarded by followers, is in `messages.py` and `core.py`.
- G5, for a leader that spins during a snapshot write, needs no code: those writes are synchronous.
- G6, for snapshots that arrive late, is in `facades.py`.
"""

from typing import Protocol

from chronosdb.raft.consensus.transport import Message

#: A commit index that commits nothing.
_NO_COMMIT = -1


class LogTerms(Protocol):
    """Read access to the indexes and terms of a Raft log."""

    @property
    def last_index(self) -> int:
        """The index of the last entry."""

    def term_at(self, index: int, /) -> int | None:
        """Return the term of an entry, or None if it is not in the log."""


def outgoing(message: Message, term: int, commit_index: int) -> Message:
    """Patch an outgoing AppendEntries response to work around two PySyncObj bugs.

    First, add the term, so that the leader can detect a stale response. Second, on a log mismatch,
    ask the leader to resend from just after the commit index. The library would step back only one
    entry per heartbeat, and might never finish. See G1 and G4 in raft/README.md.
    """
    if message["type"] != "next_node_idx":
        return message
    stamped = {**message, "term": term}
    if message["reset"] and not message["success"]:
        stamped["next_node_idx"] = min(message["next_node_idx"], commit_index + 1)
    return stamped


def incoming(message: Message, term: int, log: LogTerms) -> Message | None:
    """Patch an incoming Raft message to work around PySyncObj bugs; return None to drop it."""
    if message["type"] == "next_node_idx":
        return message if message["term"] == term else None  # G1: drop other terms' acks
    if message["type"] != "append_entries":
        return message
    if "serialized" in message:
        # G2b: a snapshot chunk proves nothing about the local log, so it must commit nothing. Even
        # a complete snapshot may be ignored; `core.py` commits an installed one.
        return {**message, "commit_index": _NO_COMMIT}
    if message["term"] < term:
        return message  # PySyncObj drops it
    return _without_matching(message, log)


def contradicts_applied(message: Message, log: LogTerms, applied_index: int) -> bool:
    """Return whether a leader's entries conflict with applied ones. PySyncObj only logs this."""
    if message.get("prevLogTerm") is None or message["prevLogIdx"] is None:
        return False
    newest = log.term_at(applied_index)
    theirs = [(message["prevLogIdx"], message["prevLogTerm"])]
    theirs += [(index, term) for _, index, term in message["entries"]]
    return newest is not None and any(
        term > newest or log.term_at(index) not in {None, term}
        for index, term in theirs
        if index <= applied_index
    )


def _without_matching(message: Message, log: LogTerms) -> Message:
    """Remove the entries that the local log already has from an AppendEntries message.

    Otherwise PySyncObj would truncate the local log after `prevLogIdx`, even where the entries
    match the leader's. This is workaround G2 in raft/README.md.
    """
    previous = message["prevLogIdx"]
    entries = message["entries"]
    if previous is None or log.term_at(previous) != message["prevLogTerm"]:
        return message  # PySyncObj asks for earlier entries
    matching = 0
    while matching < len(entries) and log.term_at(entries[matching][1]) == entries[matching][2]:
        matching += 1
    if matching < len(entries):
        return _skip_entries(message, matching) if matching else message
    # All entries match. If the last local entry has the sender's term, the whole local log is a
    # prefix of the sender's, so keep the entries after the message too.
    if log.term_at(log.last_index) == message["term"]:
        at = {"prevLogIdx": log.last_index, "prevLogTerm": message["term"]}
        return {**message, **at, "entries": ()}
    return _skip_entries(message, matching) if matching else message


def _skip_entries(message: Message, count: int) -> Message:
    _, index, term = message["entries"][count - 1]
    at = {"prevLogIdx": index, "prevLogTerm": term}
    return {**message, **at, "entries": message["entries"][count:]}
