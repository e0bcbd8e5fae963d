"""Lets a replace or a keep apply to an id's fired events, until a handler starts them.

Only the consumers know what has started, and the committer cannot wait for them. So they are asked
before a keep is written, and a replaced event is withdrawn after its replacement is stored. A
failure between those steps can therefore repeat work, but never lose any.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from chronosdb.common.reuse import LATE_CALL_MS
from chronosdb.node.fired import id_history
from chronosdb.node.fired.withdrawing import Withdrawer
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.partition.writing import links
from chronosdb.node.partition.writing.fired_events import FiredEvents
from chronosdb.node.runtime import errors
from chronosdb.wal import WalError
from chronosdb.wire.effects import Effects, Terms, Verb
from chronosdb.wire.errors import InvalidArgument

logger = logging.getLogger(__name__)


class _Call(NamedTuple):
    """A replace or a keep that may apply to fired events."""

    message_id: bytes
    key: bytes | None
    terms: Terms


class Superseder:
    """Surrounds the writes of effects to the partitions that this node leads."""

    def __init__(self, withdrawer: Withdrawer) -> None:
        self._withdrawer = withdrawer

    async def write[T](
        self,
        leader: Partition,
        effects: Sequence[Effects],
        submit: Callable[[FiredEvents], Awaitable[T]],
        terms: Terms | None = None,
    ) -> T:
        """Have `submit` write some effects, and return its result. `terms` apply to all of them.

        Raises:
            ChronosError: the effects may have been written. Repeating the request finishes it.
        """
        try:
            fired = await self._look(leader, _calls(effects, terms, Verb.KEEP))
            result = await submit(fired)
            await self._withdraw(leader, _calls(effects, terms, Verb.REPLACE), fired)
        except WalError as error:
            raise errors.from_log_error(error) from error
        return result

    async def _look(self, leader: Partition, calls: Iterable[_Call]) -> FiredEvents:
        """Find the events that some keeps may rely on."""
        late_ms = leader.now_ms - LATE_CALL_MS
        keeps = [one for one in calls if one.terms.called_ms <= late_ms]
        if not keeps:
            return FiredEvents()
        ids = sorted({one.message_id for one in keeps})
        # Without a group, nobody knows whether a fired event has been read.
        is_unknown = not leader.groups
        read = {one.message_id for one in keeps if is_unknown and not one.terms.until_started}
        stored_from = leader.end_offset
        unstarted: set[int] = set()
        fired: list[int] = []
        cancelled: list[int] = []
        for message_id, newest in zip(ids, await leader.offsets_of(ids), strict=True):
            if newest is None:
                continue
            if (state := event_state(leader.timers, newest)) is EventState.PENDING:
                unstarted.add(newest)
            elif message_id not in read:
                (cancelled if state is EventState.CANCELLED else fired).append(newest)
        fired += [one for one in await leader.earlier_offsets(cancelled) if one is not None]
        events = await id_history.unfinished_among(leader, fired)
        by_position = {event.position: event.offset for event in events}
        try:
            waiting = await self._withdrawer.unstarted(leader, by_position)
        except InvalidArgument as error:
            _warn(leader, error)
        else:
            unstarted.update(offset for at, offset in by_position.items() if at in waiting)
        return FiredEvents(unstarted, stored_from)

    async def _withdraw(
        self, leader: Partition, calls: Iterable[_Call], fired: FiredEvents
    ) -> None:
        """Withdraw the fired events that a write has replaced."""
        replacements = dict(fired.superseding)
        if fired.is_repeat:
            repeated = [one for one in calls if one.terms.until_started]
            replacements |= await _last_replacements(leader, repeated)
        histories = await self._withdrawer.earlier(leader, list(replacements.values()))
        superseded = {
            event.position
            for (_, key), events in zip(replacements, histories, strict=True)
            for event in events
            if event.key == key
        }
        events = await id_history.unfinished_among(leader, fired.overtaken)
        overtaken = {event.position for event in events}
        try:
            await self._withdrawer.supersede(leader, superseded, retries=True)
            await self._withdrawer.supersede(leader, overtaken - superseded, retries=False)
        except InvalidArgument as error:
            _warn(leader, error)


def _calls(effects: Sequence[Effects], shared: Terms | None, verb: Verb) -> Iterator[_Call]:
    """Yield the keeps or the replacements that may apply to fired events."""
    for some in effects:
        if verb not in (verbs := some.plain_verbs):
            continue
        all_terms = some.terms() if shared is None else dict.fromkeys(range(len(verbs)), shared)
        for i, terms in all_terms.items():
            if terms.called_ms and verbs[i] == verb:
                yield _Call(some.batch.message_id(i), some.batch.key(i), terms)


async def _last_replacements(
    leader: Partition, calls: Sequence[_Call]
) -> dict[tuple[bytes, bytes | None], int]:
    """Return the offset of the last replacement for the id and key of each call, if there is one."""
    names = {links.superseded_result_id(*call[:2]): call[:2] for call in calls}
    results = await leader.read(leader.stored_results, list(names))
    return {names[result_id]: offset for result_id, offset in results.items()}


def _warn(leader: Partition, error: InvalidArgument) -> None:
    """Report a limit that no retry can get past. The events then count as started."""
    logger.warning("the fired events of topic %s stay as they are: %s", leader.id.topic, error)
