"""Waiting for a job's end. One request stays open on the partition's leader, and follows it."""

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.results import Story, story_of
from chronosdb.client.topics import Topics
from chronosdb.common.id_walk import IdWalk
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound
from chronosdb.wire.statuses import has_ended
from chronosdb.wire.text import quoted, text_id


def is_final(story: Story) -> bool:
    """Tell whether a job has ended in all groups of its story."""
    if story.withdrawn or not story.groups:
        return has_ended(story.status)
    return all(has_ended(outcome.status) for outcome in story.groups)


class Wait:
    """One wait for the event with an id and a key, in a group or in all of them."""

    def __init__(
        self,
        cluster: Cluster,
        topics: Topics,
        topic: str,
        *,
        message_id: bytes,
        key: bytes | None,
        group: str | None,
    ) -> None:
        self._cluster = cluster
        self._topics = topics
        self._topic = topic
        self._message_id = message_id
        self._key = key
        self._group = group
        #: The last temporary error, unless a request has been accepted since.
        self.problem: ChronosError | None = None

    async def run(self, place: tuple[int, int] | None) -> Story:
        """Wait for the event at a partition and an offset, or for the id's newest and its retries."""
        follows = place is None
        place = place or await self._locate()
        while place is not None:
            story = await self._story_at_end(*place)
            is_retried = story and any(one.status == "retried" for one in story.groups)
            if story is not None and not (follows and is_retried):
                return story
            newest = await self._locate()
            if story is not None and newest in {None, place}:
                return story
            if story is None:  # A split moves an event to another partition, but keeps its offset.
                newest = (newest[0], place[1]) if newest and newest[0] != place[0] else None
            place = newest
        raise self.missing()

    def missing(self) -> NotFound:
        """Return the error for an event that does not exist."""
        return NotFound(
            f"topic {self._topic!r} has no event {quoted(text_id(self._message_id))}: it was never"
            " published, or has been erased or deleted"
        )

    async def _locate(self) -> tuple[int, int] | None:
        """Return the place of the id's newest event, however long an outage lasts."""

        async def get(partitions: int) -> tuple[int, int] | None:
            named = self._topic, self._message_id, self._key
            found = await IdWalk(self._cluster.call_each, *named, partitions).find()
            return found and (found[0], found[1].offset)

        for delay_s in self._cluster.retry.delays_s():
            try:
                return await self._topics.routed(self._topic, get)
            except ChronosError as error:
                await self._pause(Partition(self._topic, 0), error, delay_s)
        raise AssertionError("unreachable: the backoff sequence is infinite")

    async def _story_at_end(self, partition: int, offset: int) -> Story | None:
        where = Partition(self._topic, partition)
        request = m.AwaitEnd(0, *where, self._message_id, 0, offset, self._group)
        for delay_s in self._cluster.retry.delays_s():
            try:
                await self._topics.partitions(self._topic)  # This also finds the leaders.
                story = story_of(partition, await self._ask(where, request))
                if story is None:
                    await self._topics.describe(self._topic)  # It may have been split.
                return story  # noqa: TRY300
            except ChronosError as error:
                if isinstance(error, NotFound) and not error.details:
                    error.retryable = await self._is_lagging(where, error)
                await self._pause(where, error, delay_s)
        raise AssertionError("unreachable: the backoff sequence is infinite")

    async def _is_lagging(self, where: Partition, error: NotFound) -> bool:
        """Tell whether a node has merely not heard of the topic or the group yet."""
        is_first = not isinstance(self.problem, NotFound)
        return is_first and await self._cluster.exists_elsewhere(where, error)

    async def _ask(self, where: Partition, request: m.AwaitEnd) -> m.StoryReply:
        connection = await self._cluster.connection(where)
        reply = connection.send_request(request.numbered)
        try:
            return await reply.wait(m.StoryReply)
        finally:
            if not reply.resolved:
                self.problem = None
                connection.send_one_way(lambda: m.StopWaiting(reply.request))

    async def _pause(self, where: Partition, error: ChronosError, delay_s: float) -> None:
        if not error.retryable or self._cluster.closed:
            raise error
        self.problem = error
        await self._cluster.pause(where, error, delay_s)
