"""Runs one event again in the groups in which it has failed or was lost. It works on any node."""

import hashlib
from functools import partial
from typing import Final, NamedTuple

from chronosdb.node.broker.broker import Broker
from chronosdb.node.fired.dead_letters import DeadLetters
from chronosdb.node.fired.stories import Stories
from chronosdb.node.partition.runs import encode_runs
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.node.partition.views import failed_jobs
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.task_messages import FailedJob, RerunJob, ResolveAction, ResolveJobs
from chronosdb.wire import EventBatch, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE, TARGETED
from chronosdb.wire.errors import Conflict, NotFound
from chronosdb.wire.letters import SUFFIX, FailureInfo, with_failure_info
from chronosdb.wire.text import quoted, text_id

#: The endings after which a job that has failed does not run again.
_GIVEN_UP: Final = frozenset({"purged", "cancelled", "expired", "skipped"})


class Rerunner(NamedTuple):
    """Serves requests to run a job again."""

    broker: Broker
    stories: Stories
    letters: DeadLetters

    async def rerun(self, request: RerunJob) -> list[str]:
        """Run the event that a request names again, and return the groups in which it does so.

        Raises:
            NotFound: there is no such event.
            Conflict: it has never failed, or was given up since.
        """
        story = await self._story(request, request.message_id, request.offset)
        name = quoted(text_id(request.message_id))
        if story.event.state != "fired":
            raise NotFound(f"topic {request.topic!r} has no fired event {name} at that place")
        failed = (one for one in story.groups if one.status in failed_jobs.STATUSES)
        groups = [one.group for one in failed if await self._rerun(request, story.event, one)]
        if groups:
            return groups
        story = await self._story(request, request.message_id, request.offset)
        tried = [one for one in story.groups if one.failures or one.status in failed_jobs.STATUSES]
        ends = {"purged" if one.letter_state == "purged" else one.status for one in tried}
        if ends <= _GIVEN_UP:
            fate = f"is {' or '.join(sorted(map(str, ends)))}" if ends else "has not failed"
            raise Conflict(f"job {name} {fate}: publish it under a new id to repeat it")
        return []

    async def _story(self, request: RerunJob, name: bytes, offset: int | None) -> m.StoryReply:
        where = request.topic, request.partition
        return await self.broker.router.call(
            m.GetStory(NO_REQUEST, *where, name, 0, offset, request.group)
        )

    async def _rerun(self, request: RerunJob, event: m.GetReply, outcome: m.GroupOutcome) -> bool:
        original = as_published(EventBatch(event.batch), 0)[1]
        letter_id = (outcome.letter_id or "").encode()
        if outcome.letter_state not in {None, "listed"}:
            return False
        find = partial(self.stories.letter, request.topic, letter_id, original.key or None)
        attempts = (await find()).attempts if letter_id else 0
        job = FailedJob(event.offset, original.message_id, outcome.group, letter_id, attempts)
        # A reset has made the id of its letter unknowable. A later search could find a new one.
        former = await self.letters.search(request.topic, job) if outcome.state == "skipped" else []
        has_level = self.broker.feature_level >= ResolveJobs.level
        if has_level and await self._resolve(request, "repeated", job) != "unfit":
            return False
        # The dry run waits until the job's letter is stored. Whoever handles that letter decides.
        rerun = partial(self._resolve, request, "rerun", job)
        resolution = await rerun(dry_run=bool(letter_id)) if has_level else "unfit"
        if not letter_id:
            if resolution == "superseded":
                await self._resolve(request, "redriven", job)
            is_copied = resolution in {"unfit", "unnamed"} and await self._copy(
                request, event, outcome
            )
            await self._unlist(request.topic, former)
            return is_copied or resolution == "done"
        letter = await find()
        ranges = letter.place and [(*letter.place, letter.place[1] + 1)]
        ids = [letter_id.decode()]
        if (await self.letters.retry(request.topic, ids, outcome.group, None, ranges)).retried:
            return resolution != "passed"
        story = await self._story(request, request.message_id, request.offset)
        # Its letter may have been deleted.
        is_left = any(
            one.letter_id == outcome.letter_id and one.status == "failed" for one in story.groups
        )
        return is_left and has_level and await rerun() == "done"

    async def _unlist(self, topic: str, places: list[tuple[int, int]]) -> None:
        for partition, position in places:
            runs = memoryview(encode_runs([(position, position + 1)]))
            address = topic + SUFFIX, partition
            await self.broker.router.call(
                m.SettleDeadLetters(NO_REQUEST, *address, runs, "redriven")
            )

    async def _resolve(
        self, request: RerunJob, action: ResolveAction, job: FailedJob, *, dry_run: bool = False
    ) -> str:
        change = ResolveJobs(request.topic, request.partition, action, [job], dry_run)
        return (await self.broker.router.call(change)).resolutions[0]

    async def _copy(self, request: RerunJob, event: m.GetReply, outcome: m.GroupOutcome) -> bool:
        """Publish a targeted event in place of a job, and tell whether that is new."""
        original = as_published(EventBatch(event.batch), 0)[1]
        place = request.topic, request.partition, event.offset
        names = text_id(original.message_id), original.due_ms
        failure = FailureInfo("", outcome.group, 0, *place, *names)
        digest = hashlib.blake2b(repr((failure, event.published_ms)).encode(), digest_size=16)
        copy = original._replace(
            message_id=b"retry-" + digest.hexdigest().encode(),
            due_ms=NOW,
            meta=with_failure_info(original.meta, failure),
            flags=RELATIVE | TARGETED,
            expires_ms=None,
        )
        batch = EventBatch(encode_batch([copy]))
        is_new = not (await self._story(request, copy.message_id, None)).event.state
        await self.broker.router.publish(request.topic, request.partition, batch)
        return is_new
