"""Lets a replace or a keep apply to an id's fired events, until a handler starts them.

Only the consumers know what has started, and the committer cannot wait for them. So they are asked
before a keep is written, and a replaced event is withdrawn after its replacement is stored. A
failure between those steps can therefore repeat work, but never lose any.

A typed task's plain send is preceded by a look too, at whether the id's job has ended without success.
Any other job keeps its id for as long as it can be found, which may be beyond the dedup window.
"""

import logging
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from chronosdb.common.reuse import LATE_CALL_MS
from chronosdb.node.fired import id_history
from chronosdb.node.fired.withdrawing import Withdrawer
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.partition.writing import links
from chronosdb.node.partition.writing.fired_events import FiredEvents
from chronosdb.node.runtime import errors
from chronosdb.wal import WalError
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.effects import Effects, Terms, Verb
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.statuses import has_ended
from chronosdb.wire.tasks import JOB_GROUP

logger = logging.getLogger(__name__)

#: The endings after which a job's work is done, or may be.
_MAYBE_DONE: Final = frozenset({"succeeded", "unknown", "ignored", "retried"})


class _Call(NamedTuple):
    """A replace, a keep or a job's publish, which may depend on fired events."""

    message_id: bytes
    key: bytes | None
    terms: Terms
    verb: int


class Superseder:
    """Surrounds the writes of effects to the partitions that this node leads."""

    def __init__(self, withdrawer: Withdrawer) -> None:
        self._stories = withdrawer.stories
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
            calls = list(_calls(effects, terms))
            fired = await self._look(leader, [one for one in calls if one.verb == Verb.KEEP])
            jobs = {one.message_id for one in calls if one.verb == Verb.PUBLISH}
            await self._look_at_jobs(leader, sorted(jobs), fired)
            result = await submit(fired)
            await self._withdraw(leader, [one for one in calls if one.verb == Verb.REPLACE], fired)
        except WalError as error:
            raise errors.from_log_error(error) from error
        return result

    async def _look_at_jobs(
        self, leader: Partition, ids: Sequence[bytes], fired: FiredEvents
    ) -> None:
        """Note which of some ids' fired jobs have ended without success, and which keep their ids."""
        unsuccessful = set()
        where = leader.id.topic, leader.id.partition
        offsets = await leader.read(leader.last_known, ids) if ids else []
        for message_id, offset in zip(ids, offsets, strict=True):
            if offset is None or event_state(leader.timers, offset) is not EventState.FIRED:
                continue
            if len(ids) > 1:
                await leader.give_way()
            request = m.GetStory(0, *where, message_id, offset=offset, group=JOB_GROUP)
            story = await self._stories.story(leader, request)
            if _has_given_up(story, leader.now_ms):
                unsuccessful.add(offset)
            elif story.position is not None:
                fired.holders[message_id] = offset
        fired.unsuccessful = unsuccessful

    async def _look(self, leader: Partition, calls: Iterable[_Call]) -> FiredEvents:
        """Find the events that some keeps may rely on."""
        late_ms = leader.now_ms - LATE_CALL_MS
        keeps = [one for one in calls if one.terms.called_ms <= late_ms]
        if not keeps:
            return FiredEvents()
        stored_from = leader.end_offset
        ids = {one.message_id for one in keeps}
        plain = {
            one.message_id for one in keeps if not (one.terms.is_job and one.terms.until_started)
        }
        # Without a group, nobody knows whether a fired event has been read.
        is_unknown = not leader.groups
        read = {one.message_id for one in keeps if is_unknown and not one.terms.until_started}
        jobs = ids - plain if JOB_GROUP in leader.groups else set()
        unstarted = await self._unstarted(leader, sorted(ids - jobs), read, None)
        unstarted |= await self._unstarted(leader, sorted(jobs), read, JOB_GROUP)
        old = await _old_jobs(leader, sorted(jobs))
        waiting = await self._waiting(leader, [at for own in old.values() for at in own], JOB_GROUP)
        holders = {name: at for name, own in old.items() for at in sorted(own) if at in waiting}
        return FiredEvents(unstarted | waiting, stored_from, holders=holders)

    async def _unstarted(
        self, leader: Partition, ids: Sequence[bytes], read: Container[bytes], group: str | None
    ) -> set[int]:
        """Return the offsets of some ids' events that wait; see `Withdrawer.unstarted`."""
        unstarted: set[int] = set()
        if not ids:
            return unstarted
        fired: list[int] = []
        cancelled: list[int] = []
        for message_id, newest in zip(ids, await leader.offsets_of(ids), strict=True):
            if newest is None:
                continue
            if (state := event_state(leader.timers, newest)) is EventState.PENDING:
                unstarted.add(newest)
            elif message_id not in read:
                (cancelled if state is EventState.CANCELLED else fired).append(newest)
        if not (fired or cancelled):
            return unstarted
        fired += [one for one in await leader.earlier_offsets(cancelled) if one is not None]
        return unstarted | await self._waiting(leader, fired, group)

    async def _waiting(self, leader: Partition, fired: list[int], group: str | None) -> set[int]:
        """Do as `_unstarted` for the offsets of fired events."""
        events = await id_history.unfinished_among(leader, fired) if fired else []
        by_position = {event.position: event.offset for event in events}
        try:
            waiting = await self._withdrawer.unstarted(leader, by_position, group)
        except InvalidArgument as error:
            _warn(leader, error)
            return set()
        return {offset for at, offset in by_position.items() if at in waiting}

    async def _withdraw(
        self, leader: Partition, calls: Sequence[_Call], fired: FiredEvents
    ) -> None:
        """Withdraw the fired events that a write has replaced."""
        replacements = dict(fired.superseding)
        if fired.is_repeat:
            repeated = [one for one in calls if one.terms.until_started]
            replacements |= await _last_replacements(leader, repeated)
        superseded = await _replaced_old_jobs(leader, calls)
        if not (replacements or fired.overtaken or superseded):
            return
        histories = await self._withdrawer.earlier(leader, list(replacements.values()))
        superseded |= {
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


def _calls(effects: Sequence[Effects], shared: Terms | None) -> Iterator[_Call]:
    """Yield the effects that may depend on fired events."""
    for some in effects:
        verbs = some.plain_verbs
        all_terms = some.terms() if shared is None else dict.fromkeys(range(len(verbs)), shared)
        for i, terms in all_terms.items():
            if terms.called_ms or (terms.is_job and verbs[i] == Verb.PUBLISH):
                yield _Call(some.batch.message_id(i), some.batch.key(i), terms, verbs[i])


def _has_given_up(story: m.StoryReply, now_ms: int) -> bool:
    """Tell whether a fired job has ended without success, or has been told to stop."""
    if story.position is None:
        return False
    if not story.groups:  # No worker has joined yet.
        expires_ms = EventBatch(story.event.batch).expires(0)
        return story.withdrawn or (expires_ms is not None and expires_ms <= now_ms)
    [outcome] = story.groups
    if has_ended(outcome.status):
        return outcome.status not in _MAYBE_DONE
    return outcome.stop_ts is not None


async def _old_jobs(leader: Partition, ids: Sequence[bytes]) -> dict[bytes, list[int]]:
    """Return the offsets of some ids' jobs from before the dedup window, in a typed task's topic."""
    if not ids or JOB_GROUP not in leader.groups:
        return {}
    found = zip(ids, await leader.read(leader.events.old_offsets, ids), strict=True)
    return {name: [at for at in own if not leader.is_id_reserved(at)] for name, own in found if own}


async def _replaced_old_jobs(leader: Partition, calls: Sequence[_Call]) -> set[int]:
    """Return the positions of the unfinished `_old_jobs` that some replacements name."""
    names = {(one.message_id, one.key) for one in calls if one.terms.until_started}
    old = await _old_jobs(leader, sorted({name for name, _ in names}))
    return {
        event.position
        for name, offsets in old.items()
        for event in await id_history.unfinished_among(leader, offsets)
        if (name, event.key) in names
    }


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
