"""Publishes and finds the events that stand in for the jobs of dead letters.

A redrive publishes one for every group. A retry does so only if a job is gone, or cannot be run again
in its place. That is a *copy*: a targeted event, which only the group that failed receives.
The ids of both are derived from their letters, so that a repeated request stores nothing new.
"""

import hashlib
import logging
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Final, NamedTuple

from chronosdb.common.dead_letters import redriven, redriven_id
from chronosdb.node.broker.router import Router
from chronosdb.node.fired.old_reruns import find_stored
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.partition import Partition
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.raft import TopicInfo
from chronosdb.wire import EventBatch, Row, encode_batch, partition_for
from chronosdb.wire.batch import NOW, RELATIVE, TARGETED
from chronosdb.wire.errors import Conflict, InvalidArgument, Overloaded
from chronosdb.wire.letters import Letter

logger = logging.getLogger(__name__)

_STEP_LETTERS: Final = 256


class StandIns(NamedTuple):
    """The copies, or the redriven events, of the letters in one dead-letter partition."""

    router: Router
    leader: Partition
    source: TopicInfo
    are_copies: bool
    #: The positions of the letters whose copies take the ids of their jobs; see `id_owners.py`.
    with_own_ids: Container[int] = ()

    async def find(self, letters: Sequence[Letter]) -> set[int]:
        """Return the positions of the letters whose events are stored."""
        found = set[int]()
        for target, own in (await by_target(self.leader, letters, self._target)).items():
            names = [(self._id(one), one.position) for one in own]
            where = self.source.name, target, self.source.partitions
            found |= await find_stored(self.router, where, names)
        return found

    async def publish(self, letters: Iterable[Letter]) -> set[int]:
        """Publish the events of some letters, and return the positions of those that fit."""
        shares = await by_target(self.leader, letters, self._target)
        stored = set[int]()

        async def publish(target: int) -> None:
            stored.update(one.position for one in await self._publish(target, shares[target]))

        await run_each(shares, publish, len(shares))
        return stored

    async def _publish(self, target: int, letters: list[Letter]) -> list[Letter]:
        """Publish in order, splitting a batch that is too large; return the letters stored."""
        batch = EventBatch(encode_batch(list(map(self._row, letters))))
        self.leader.check_serving()  # The next leader may be resolving the letters.
        try:
            await self.router.publish(self.source.name, target, batch, self.source.partitions)
        except Conflict:
            if any(one.position in self.with_own_ids for one in letters):
                raise Overloaded("a dead letter's id has just been sent again; try again") from None
            raise
        except InvalidArgument as error:
            if half := len(letters) // 2:
                first = await self._publish(target, letters[:half])
                return first + await self._publish(target, letters[half:])
            if not self.are_copies:
                raise
            names = letters[0].original_id, self.source.name
            logger.warning("cannot retry dead letter %r of topic %s: %s", *names, error)
            return []
        return letters

    def _id(self, letter: Letter) -> bytes:
        index = self.leader.id.partition
        if not self.are_copies:
            return redriven_id(self.source.name, index, letter)
        if letter.position in self.with_own_ids:
            return letter.original_id.encode()
        place = index, letter.position, letter.failed_ms
        return retry_id(letter.batch.message_id(letter.row), place, letter.since_ms)

    def _target(self, letter: Letter) -> int:
        if self.are_copies:
            return partition_of_job(self.source, letter)
        return partition_for(letter.batch.key(letter.row), self._id(letter), self.source.partitions)

    def _row(self, letter: Letter) -> Row:
        if not self.are_copies:
            return redriven(self.source.name, self.leader.id.partition, letter)
        batch = letter.batch
        i = letter.row
        body = batch.key(i) or b"", batch.meta(i), batch.payload(i)
        return Row(self._id(letter), NOW, *body, RELATIVE | TARGETED)


async def by_target(
    leader: Partition, letters: Iterable[Letter], target: Callable[[Letter], int]
) -> dict[int, list[Letter]]:
    """Share letters out among the partitions of their topic."""
    shares = defaultdict[int, list[Letter]](list)
    for at, letter in enumerate(letters):
        if at and not at % _STEP_LETTERS:
            await leader.give_way()
        shares[target(letter)].append(letter)
    return shares


def partition_of_job(topic: TopicInfo, letter: Letter) -> int:
    """Return the partition that holds the other events with a letter's key.

    Kafka producers hash keys differently, so ours decides only if the topic was created again.
    """
    original = letter.failure.partition if letter.failure else 0
    if letter.failed_ms >= topic.created_ms and 0 <= original < topic.partitions:
        name = letter.batch.key(letter.row) or letter.original_id.encode()
        offset = max(0, letter.failure.offset) if letter.failure else 0
        return Ancestry.of(topic).now_in(original, name, offset)
    return partition_for(
        letter.batch.key(letter.row), letter.original_id.encode(), topic.partitions
    )


def retry_id(letter_id: bytes, place: tuple[int, int, int], since_ms: int | None) -> bytes:
    """Return the id of the event that retries a letter.

    `place` is the letter's partition, position and time, and `since_ms` that of the redrive group.
    """
    origin = repr((*place, since_ms, letter_id.decode(errors="replace")))
    return b"retry-" + hashlib.blake2b(origin.encode(), digest_size=16).hexdigest().encode()
