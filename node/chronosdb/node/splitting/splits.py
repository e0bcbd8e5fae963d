"""Begins, describes and cancels splits on any node, and takes them through their phases.

The Raft leader does the latter. It keeps nothing but deadlines, so a new one continues from the
metadata.
"""

import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, final

import trio
from msgspec.structs import replace

from chronosdb.node.broker.broker import KAFKA_TRANSACTION_TOPIC, TRANSACTION_TOPIC, Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.split_messages import SplitSurvey, SurveySplit
from chronosdb.node.splitting.survey import Survey
from chronosdb.raft import (
    AdvanceSplit,
    BeginSplit,
    Split,
    SplitPhase,
    TopicInfo,
    groups_of,
)
from chronosdb.raft.machine.splits import REASON_CHARS_MAX, count_problem, kafka_problem
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.messages import SplitStatus
from chronosdb.wire.units import format_duration

logger = logging.getLogger(__name__)

#: The time between two surveys, in each phase.
_POLL_S: Final = {SplitPhase.COPYING: 0.2, SplitPhase.DRAINING: 0.05, SplitPhase.SEALING: 0.01}
_SURVEY_MS: Final = 1000
#: Writes wait for one attempt to seal for at most this long, and a split makes this many.
_SEAL_S: Final = 2.0
_SEAL_ATTEMPTS: Final = 5
_KAFKA_WARNING: Final = (
    "a Kafka producer keeps a key's order across the split only if it partitions by CRC-32, as"
    " librdkafka does, and not for records that it has queued or in an open transaction when it"
    " learns the new count"
)


@dataclass(slots=True)
class _Attempt:
    """What the Raft leader remembers of a split."""

    #: The version of the phase that it last saw, and the trio time when it first saw that.
    version: int = 0
    since_s: float = 0.0
    #: Since when deliveries have been held; None if they are not.
    held_since_s: float | None = None
    #: Whether all effects have arrived in this phase, so that the partitions may stop writing.
    may_seal: bool = False
    failed_seals: int = 0


@final
class Splits:
    """The splits of all topics."""

    def __init__(
        self,
        metadata: Metadata,
        broker: Broker,
        fanout: Fanout,
        *,
        is_one_machine: bool,
        has_kafka: bool,
    ) -> None:
        self._has_kafka = has_kafka
        self._is_one_machine = is_one_machine
        self._metadata = metadata
        self._broker = broker
        self._fanout = fanout

    async def begin(
        self, name: str, partitions: int, max_pause_ms: int, *, dry_run: bool
    ) -> SplitStatus:
        """Begin a split, unless it is under way or done. With `dry_run`, only check it.

        Raises:
            NotFound: there is no such topic.
            InvalidArgument: the topic cannot have this many partitions, or cannot be split at all.
            Conflict: it has a Kafka group or another split, or a node lacks the disk space.
        """
        topic = await self._fresh(name)
        if name.endswith(SUFFIX) or name in {TRANSACTION_TOPIC, KAFKA_TRANSACTION_TOPIC}:
            raise InvalidArgument(
                f"topic {name!r} holds dead letters or transactions, and cannot be split"
            )
        running = topic.running_split
        is_repeat = partitions == (topic.partitions if running is None else running.partitions)
        if is_repeat:
            return await self.describe(name)
        if running is None:
            planned = await self._plan(topic, partitions)
            if dry_run:
                return self._with_warning(planned)
        elif dry_run:
            raise Conflict(f"topic {name!r} is being split into {running.partitions} partitions")
        await self._metadata.change(BeginSplit(name, topic.id, partitions, max_pause_ms))
        logger.info("topic %s is being split into %d partitions", name, partitions)
        return await self.describe(name)

    def _with_warning(self, status: SplitStatus) -> SplitStatus:
        """Add to a status what Kafka's producers lose in the split, if the node serves any."""
        if not self._has_kafka:
            return status
        return replace(status, detail="; ".join(filter(None, (status.detail, _KAFKA_WARNING))))

    async def _plan(self, topic: TopicInfo, partitions: int) -> SplitStatus:
        if problem := count_problem(topic, partitions):
            raise InvalidArgument(problem)
        survey = await self._survey(topic)
        groups = groups_of(self._metadata.view.groups, topic.name)
        if problem := kafka_problem(groups) or survey.space_problem(partitions):
            raise Conflict(f"cannot split topic {topic.name!r}: {problem}")
        _, total = survey.progress(partitions)
        return SplitStatus(topic.name, "planned", topic.partitions, partitions, 0, total, "")

    async def describe(self, name: str) -> SplitStatus:
        """Return the status of a topic's present or last split. Raises NotFound."""
        status = await self._status(await self._fresh(name))
        return status if status.phase in {"none", "failed"} else self._with_warning(status)

    async def _status(self, topic: TopicInfo) -> SplitStatus:
        status = partial(SplitStatus, topic.name, partitions=topic.partitions)
        if (split := topic.running_split) is not None:
            survey = await self._survey(topic)
            copied, total = survey.progress(split.partitions)
            detail = self._obstacle(survey, split)
            sizes = {"copied_bytes": copied, "total_bytes": total}
            return status(split.phase.value, target=split.partitions, detail=detail, **sizes)
        ended = partial(status, copied_bytes=0, total_bytes=0)
        if topic.split is not None:
            return ended("failed", target=topic.split.partitions, detail=topic.split.reason)
        if not topic.past_splits:
            return ended("none", target=topic.partitions, detail="")
        is_served = (await self._survey(topic)).is_served()
        return ended("done" if is_served else "opening", target=topic.partitions, detail="")

    async def cancel(self, name: str) -> SplitStatus:
        """Give up a topic's split, unless it has been committed. Raises NotFound."""
        while (split := (await self._fresh(name)).running_split) is not None:
            with suppress(Conflict):  # It has entered another phase meanwhile.
                await self._enter(name, split, SplitPhase.FAILED, "it was cancelled")
        return await self.describe(name)

    async def _fresh(self, name: str) -> TopicInfo:
        if self._fanout.has_peers:
            await self._metadata.read()
        return self._broker.topic(name)

    async def _survey(self, topic: TopicInfo, *, seal: bool = False) -> Survey:
        version = 0 if topic.running_split is None else topic.running_split.version
        request = SurveySplit(topic.name, version, seal)
        responses = await self._fanout.request_all(request, SplitSurvey, within_ms=_SURVEY_MS)
        answers = {node: one for node, one in responses.items() if isinstance(one, SplitSurvey)}
        # The workers of a standalone node record no machine. The first one stands for it.
        machine_of = (
            dict.fromkeys(answers, min(answers, default=""))
            if self._is_one_machine
            else self._metadata.view.machine_of()
        )
        return Survey(topic, answers, machine_of, standalone=not self._fanout.has_peers)

    def _obstacle(self, survey: Survey, split: Split) -> str:
        if split.phase is SplitPhase.COPYING:
            return survey.copy_obstacle()
        obstacle = survey.copy_obstacle() or survey.drain_obstacle()
        if obstacle or split.phase is SplitPhase.DRAINING:
            return obstacle
        return survey.effects_obstacle(self._metadata.view)

    # ---- on the Raft leader ------------------------------------------------------------------

    async def run(self) -> None:
        """Advance the running splits whenever this node is the Raft leader, until cancelled."""
        driven = set[int]()
        seen: object = None
        async with trio.open_nursery() as nursery:
            while True:
                changed = self._metadata.changed
                topics = self._metadata.view.topics if self._metadata.is_leader else {}
                for topic in topics.values() if topics is not seen else ():
                    if (split := topic.running_split) is not None and split.id not in driven:
                        driven.add(split.id)
                        nursery.start_soon(self._drive, topic.name, split.id, driven)
                seen = topics
                await changed.wait()

    async def _drive(self, name: str, split_id: int, driven: set[int]) -> None:
        attempt = _Attempt()
        while self._metadata.is_leader:
            topic = self._metadata.view.topics.get(name)
            split = None if topic is None else topic.running_split
            if topic is None or split is None or split.id != split_id:
                break
            try:
                await self._step(topic, split, attempt)
            except ChronosError as error:
                logger.info("cannot advance the split of topic %s, will retry: %s", name, error)
                await trio.sleep(_POLL_S[SplitPhase.COPYING])
        driven.remove(split_id)

    async def _step(self, topic: TopicInfo, split: Split, attempt: _Attempt) -> None:
        """Survey the nodes, and take the split to its next phase if they are ready."""
        if attempt.version != split.version:
            attempt.version = split.version
            attempt.since_s = trio.current_time()
            attempt.may_seal = False
        if split.phase is not SplitPhase.COPYING and attempt.held_since_s is None:
            attempt.held_since_s = trio.current_time()
        leaders = self._all_leaders() if split.phase is SplitPhase.SEALING else None
        survey = await self._survey(topic, seal=attempt.may_seal)
        obstacle = self._obstacle(survey, split)
        if failure := survey.failure():
            await self._enter(topic.name, split, SplitPhase.FAILED, failure)
        elif split.phase is SplitPhase.SEALING:
            # A partition's new leader may have effects that its predecessor has not reported.
            attempt.may_seal |= not obstacle and leaders == self._all_leaders()
            await self._seal(topic, split, attempt, survey, obstacle)
        elif not obstacle:
            is_copying = split.phase is SplitPhase.COPYING
            following = SplitPhase.DRAINING if is_copying else SplitPhase.SEALING
            await self._enter(topic.name, split, following)
        elif split.phase is SplitPhase.DRAINING and survey.unknown_leases():
            attempt.held_since_s = None  # Deliveries need not wait meanwhile.
            await self._enter(topic.name, split, SplitPhase.COPYING)
        elif _has_waited(attempt.held_since_s, split.max_pause_ms / 1000):
            reason = (
                f"deliveries have waited for {format_duration(split.max_pause_ms)}, and {obstacle};"
                " try again with a longer max_pause, or when the jobs are shorter"
            )
            await self._enter(topic.name, split, SplitPhase.FAILED, reason)
        else:
            await trio.sleep(_POLL_S[split.phase])

    async def _seal(
        self, topic: TopicInfo, split: Split, attempt: _Attempt, survey: Survey, obstacle: str
    ) -> None:
        """Commit the split if every log is sealed and copied. Otherwise wait, but only briefly."""
        if attempt.may_seal and (commit := survey.commit()) is not None:
            with suppress(Conflict):  # A partition has changed, which the next survey will show.
                await self._metadata.change(commit)
                logger.info("topic %s was split into %d partitions", topic.name, split.partitions)
                return
        if not _has_waited(attempt.since_s, _SEAL_S):
            await trio.sleep(_POLL_S[split.phase])
            return
        attempt.failed_seals += 1
        attempt.held_since_s = None
        if attempt.failed_seals < _SEAL_ATTEMPTS:
            await self._enter(topic.name, split, SplitPhase.COPYING)
            await trio.sleep(_SEAL_S)
        else:
            why = obstacle or "the copies did not catch up"
            reason = f"its logs could not be sealed in time: {why}; check the cluster's status"
            await self._enter(topic.name, split, SplitPhase.FAILED, reason)

    def _all_leaders(self) -> list[object]:
        return [(t.id, t.leaders, t.epochs) for t in self._metadata.view.topics.values()]

    async def _enter(self, name: str, split: Split, phase: SplitPhase, reason: str = "") -> None:
        command = AdvanceSplit(name, split.version, phase.value, reason[:REASON_CHARS_MAX])
        await self._metadata.change(command)
        if reason:
            logger.warning("the split of topic %s was given up: %s", name, reason)


def _has_waited(since_s: float | None, seconds: float) -> bool:
    return since_s is not None and trio.current_time() - since_s >= seconds
