"""Lets a replace or a keep apply to an id's fired events, until a handler starts them.

Only the consumers know what has started, and the committer cannot wait for them. So they are asked
before a keep is written, and a replaced event is withdrawn after its replacement is stored. A
failure between those steps can therefore repeat work, but never lose any.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, TypeVar

from chronosdb.common.reuse import LATE_CALL_MS
from chronosdb.node.events import id_history
from chronosdb.node.events.withdrawing import Withdrawer
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.partition.writing import links
from chronosdb.node.partition.writing.fired_events import FiredEvents
from chronosdb.node.runtime import errors
from chronosdb.wal import WalError
from chronosdb.wire.effects import Effects, Terms, Verb
from chronosdb.wire.errors import InvalidArgument

logger = logging.getLogger(__name__)

T = TypeVar("T")


class _Call(NamedTuple):
    """A replace or a keep that may apply to fired events."""

    message_id: bytes
    key: bytes | None
    keeps: bool
    terms: Terms


class Superseder:
    """Surrounds the writes of effects to the partitions that this node leads."""

    def __init__(self, withdrawer: Withdrawer) -> None:
        self._withdrawer = withdrawer

    async def write(
        self,
        leader: Partition,
        effects: Iterable[Effects],
        submit: Callable[[FiredEvents], Awaitable[T]],
        terms: Terms | None = None,
    ) -> T:
        """Have `submit` write some effects, and return its result. `terms` apply to all of them.

        Raises:
            ChronosError: the effects may have been written. Repeating the request finishes it.
        """
        calls = [call for some in effects for call in _calls(some, terms)]
        try:
            fired = await self._look(leader, calls)
            result = await submit(fired)
            await self._withdraw(leader, calls, fired)
        except WalError as error:
            raise errors.from_log_error(error) from error
        return result

    async def _look(self, leader: Partition, calls: Sequence[_Call]) -> FiredEvents:
        """Find the events that the keeps among some calls may rely on."""
        late_ms = leader.now_ms - LATE_CALL_MS
        keeps = [one for one in calls if one.keeps and one.terms.called_ms <= late_ms]
        if not keeps:
            return FiredEvents()
        ids = sorted({one.message_id for one in keeps})
        # Without a group, nobody knows whether a fired event has been read.
        is_unknown = not leader.groups
        read = {one.message_id for one in keeps if is_unknown and not one.terms.until_started}
        stored_from = leader.end_offset
        unstarted: set[int] = set()
        by_position: dict[int, int] = {}
        for message_id, newest in zip(ids, await leader.offsets_of(ids), strict=True):
            state = None if newest is None else event_state(leader.timers, newest)
            if newest is not None and state is EventState.PENDING:
                unstarted.add(newest)
                continue
            if message_id in read:
                continue
            offset = newest
            if newest is not None and state is EventState.CANCELLED:
                offset = await leader.earlier_offset(newest)
            if offset is not None and (event := await id_history.unfinished(leader, offset)):
                by_position[event.position] = offset
        try:
            waiting = await self._withdrawer.unstarted(leader, by_position)
        except InvalidArgument as error:
            _warn(leader, error)
        else:
            unstarted.update(offset for at, offset in by_position.items() if at in waiting)
        return FiredEvents(unstarted, stored_from)

    async def _withdraw(
        self, leader: Partition, calls: Sequence[_Call], fired: FiredEvents
    ) -> None:
        """Withdraw the fired events that a write has replaced."""
        names = set(fired.superseding)
        if fired.is_repeat:
            replacements = (one for one in calls if one.terms.until_started and not one.keeps)
            names.update((one.message_id, one.key) for one in replacements)
        superseded: set[int] = set()
        for message_id, key in sorted(names, key=lambda name: name[0]):
            superseded.update(await _superseded(leader, message_id, key))
        events = [await id_history.unfinished(leader, offset) for offset in fired.overtaken]
        overtaken = {event.position for event in events if event is not None}
        try:
            await self._withdrawer.supersede(leader, superseded, retries=True)
            await self._withdrawer.supersede(leader, overtaken - superseded, retries=False)
        except InvalidArgument as error:
            _warn(leader, error)


def _calls(effects: Effects, shared: Terms | None) -> Iterator[_Call]:
    verbs = effects.plain_verbs
    batch = effects.batch
    all_terms = effects.terms() if shared is None else dict.fromkeys(range(len(verbs)), shared)
    for i, terms in all_terms.items():
        if terms.called_ms:
            yield _Call(batch.message_id(i), batch.key(i), verbs[i] == Verb.KEEP, terms)


async def _superseded(leader: Partition, message_id: bytes, key: bytes | None) -> list[int]:
    """Return the positions of the unfinished events that precede an id's last replacement."""
    replacement = await leader.read(
        leader.stored_result, links.superseded_result_id(message_id, key)
    )
    if replacement is None:
        return []
    events = await id_history.unfinished_before(leader, replacement)
    return [event.position for event in events if event.key == key]


def _warn(leader: Partition, error: InvalidArgument) -> None:
    """Report a limit that no retry can get past. The events then count as started."""
    logger.warning("the fired events of topic %s stay as they are: %s", leader.id.topic, error)
