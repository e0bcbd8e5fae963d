"""Creates groups, and changes their stored controls: the pause, the limits and the retry settings.

The controls are metadata, so any node accepts a change. `enforcing` applies them to deliveries.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from chronosdb.common.controls import RATES, check_controls
from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.leaders import request_leaders
from chronosdb.node.groups.priority_topics import exemption, is_exemption, queue_topic
from chronosdb.node.groups.reports import GroupKey
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.raft import KEY_CONTROLS, GroupInfo, PauseGroup, UpdateGroup
from chronosdb.wire.errors import InvalidArgument, Overloaded
from chronosdb.wire.messages import GroupControls

logger = logging.getLogger(__name__)

#: The metadata holds only integers, so it stores rates multiplied by this.
_RATE_SCALE: Final = 10**9
#: What the priorities of a queue take from it.
_INHERITED: Final = frozenset({"rate", "concurrency", "history"})
_RECONNECT: Final = "reconnect_grace_ms"
#: Time allowed for creating a group in all partitions, including failovers.
_CREATE_TIMEOUT_S: Final = 8.0


def controls_of(info: GroupInfo) -> GroupControls:
    """Return the controls that are in force for a group."""
    stored = info.controls
    rates = {name: stored[name] / _RATE_SCALE for name in RATES if name in stored}
    return GroupControls(
        paused=bool(info.paused_ms),
        paused_ms=info.paused_ms or None,
        pause_reason=info.pause_reason,
        rate=rates.get("rate", rates.get("handler_rate")),
        concurrency=stored.get("concurrency"),
        max_attempts=stored.get("max_attempts"),
        ack_timeout_ms=stored.get("ack_timeout_ms"),
        backoff_ms=stored.get("backoff_ms"),
        backoff_max_ms=stored.get("backoff_max_ms"),
        handler_rate=rates.get("handler_rate"),
        key_rate=rates.get("key_rate"),
        key_concurrency=stored.get("key_concurrency"),
        reconnect_grace_ms=stored.get(_RECONNECT),
        history=bool(stored.get("history")),
    )


def in_force(info: GroupInfo, groups: Mapping[GroupKey, GroupInfo]) -> GroupInfo:
    """Return a group with the controls that apply to it.

    A priority of a Celery or Django queue has the queue's pause and limits, unless it has its own,
    or has been resumed during that pause.
    """
    reason = info.pause_reason
    if is_exemption(reason):
        info = replace(info, paused_ms=0, pause_reason="")
    if (queue := _queue_of(info, groups)) is None:
        return info
    if not info.paused_ms and reason != exemption(queue):
        info = replace(info, paused_ms=queue.paused_ms, pause_reason=queue.pause_reason)
    names = _INHERITED | KEY_CONTROLS if info.mode == "fair" else _INHERITED
    limits = {name: value for name, value in queue.controls.items() if name in names}
    return replace(info, controls={**limits, **info.controls})


def _queue_of(info: GroupInfo, groups: Mapping[GroupKey, GroupInfo]) -> GroupInfo | None:
    """Return the group of the queue that a group is a priority of, if there is one."""
    topic = queue_topic(info.topic, info.group)
    return None if topic == info.topic else groups.get((topic, info.group))


class ControlAdmin:
    """Idempotent changes of groups. Each returns once all reachable nodes have the change.

    Every method raises NotFound for an unknown topic.
    """

    def __init__(
        self, broker: Broker, metadata: Metadata, consumers: Consumers, fanout: Fanout
    ) -> None:
        self._broker = broker
        self._metadata = metadata
        self._consumers = consumers
        self._fanout = fanout
        fanout.serve(f.BeginGroup, self._serve_begin)

    async def create(
        self,
        topic: str,
        group: str,
        mode: str | None = None,
        start: str | int = "earliest",
        handler_rate: float | None = None,
    ) -> GroupControls:
        """Give a group a cursor in every partition that lacks one, so that retention waits for it.

        Raises:
            Conflict: the group has another mode.
            Overloaded: a partition has no leader, or the group is being reset or deleted.
        """
        settings = {} if handler_rate is None else {"handler_rate": handler_rate}
        check_controls(settings)
        await self._catch_up()
        await self._broker.ensure_dead_letter_topic(topic)
        known = self._metadata.view.groups.get((topic, group))
        mode = mode or (known.mode if known else "shared")
        # A worker joins next, and must be able to start while some partition has no leader.
        if not (settings and known and known.mode == mode):
            request = f.BeginGroup(topic, group, mode, start)
            await self._broker.run_shielded(partial(self._begin, request))
        controls = controls_of(in_force(self._broker.group(topic, group), {}))
        if handler_rate not in {None, controls.handler_rate}:
            return await self.update(topic, group, settings, ())
        return controls

    async def pause(self, topic: str, group: str, reason: str = "") -> GroupControls:
        """Stop deliveries to a group. Raises Conflict for a Kafka group."""
        if is_exemption(reason):
            raise InvalidArgument(f"the reason {reason!r} is reserved: use other words")
        await self._catch_up()
        await self._end_exemptions(topic, group)
        return await self._change(PauseGroup(topic, group, True, reason), f"paused: {reason!r}")

    async def resume(self, topic: str, group: str) -> GroupControls:
        """Continue deliveries to a group. Raises Conflict for a Kafka group."""
        await self._catch_up()
        info = self._broker.group(topic, group)
        queue = _queue_of(info, self._broker.all_groups)
        command = PauseGroup(topic, group, paused=False)
        if queue is None or not queue.paused_ms:
            controls = await self._change(command, "resumed")
            await self._end_exemptions(topic, group)
            return controls
        if info.is_paused_by_restore:  # Only a plain resume can end a paused restore.
            await self._change(command, "resumed")
        return await self._change(PauseGroup(topic, group, True, exemption(queue)), "resumed")

    async def update(
        self, topic: str, group: str, settings: Mapping[str, float], reset: Sequence[str]
    ) -> GroupControls:
        """Set some limits and retry settings, and remove those in `reset`.

        Raises:
            InvalidArgument: a setting is unknown, out of bounds, or contradicts another.
            Conflict: it is a Kafka group, or gets a limit per key and is not fair.
        """
        check_controls(settings, reset)
        await self._catch_up()
        changes = {k: round(v * _RATE_SCALE if k in RATES else v) for k, v in settings.items()}
        if "backoff_ms" in changes:
            stored = self._broker.group(topic, group).controls
            own = {**{k: v for k, v in stored.items() if k not in reset}, **changes}
            cap_ms = self._broker.retry_policy(topic).overridden(own).backoff_max_ms
            if changes["backoff_ms"] > cap_ms:
                raise InvalidArgument(
                    f"backoff_ms is {changes['backoff_ms']}, more than backoff_max_ms, {cap_ms}:"
                    " raise that too"
                )
        command = UpdateGroup(topic, group, changes, tuple(sorted(set(reset))))
        return await self._change(command, f"updated: set {dict(settings)}, reset {command.reset}")

    async def _end_exemptions(self, topic: str, group: str) -> None:
        """Have a group and its priorities follow their queue's pause again."""
        for (name, other), info in self._broker.all_groups.items():
            is_covered = other == group and topic in {name, queue_topic(name, group)}
            if is_covered and is_exemption(info.pause_reason):
                await self._change(PauseGroup(name, group, paused=False), "paused with its queue")

    async def _catch_up(self) -> None:
        if self._fanout.has_peers:
            await self._metadata.read()

    async def _change(self, command: PauseGroup | UpdateGroup, what: str) -> GroupControls:
        before = self._in_force(command.topic, command.group)
        await self._broker.run_shielded(partial(self._metadata.change, command))
        await self._metadata.propagate()
        after = self._in_force(command.topic, command.group)
        if after != before:
            logger.info("group %s of topic %s was %s", command.group, command.topic, what)
        return after

    def _in_force(self, topic: str, group: str) -> GroupControls:
        return controls_of(in_force(self._broker.group(topic, group), self._broker.all_groups))

    async def _begin(self, request: f.BeginGroup) -> None:
        count = self._broker.topic(request.topic).partitions
        replies = await request_leaders(
            self._fanout,
            partial(self._broker.topic, request.topic),
            lambda _left: request,
            f.GroupBegun,
            lambda reply: reply.partitions,
            partitions=range(count),
            timeout_s=_CREATE_TIMEOUT_S,
        )
        if len({index for reply in replies for index in reply.partitions}) < count:
            raise Overloaded(f"group {request.group!r} is not in every partition yet; try again")
        if self._fanout.has_peers:  # Another node may have added the group to the metadata.
            await self._metadata.read()
            await self._metadata.propagate()

    async def _serve_begin(self, _peer: str, message: f.BeginGroup) -> f.GroupBegun:
        topic = message.topic
        group = message.group
        if self._fanout.has_peers:
            # The cursor of a group that was just deleted would block retention unseen.
            await self._metadata.read()
        return f.GroupBegun(await self._consumers.create(topic, group, message.mode, message.start))
