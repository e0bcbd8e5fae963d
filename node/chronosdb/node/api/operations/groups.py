"""Operations that manage consumer groups and dead letters."""

from chronosdb.node.api.access import Action, Kind, Permission, Resource
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.leader_requests import on_leader
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_group, on_its_topic, on_topic
from chronosdb.node.fired import dead_letters
from chronosdb.node.fired.rerunning import Rerunner
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers.fanout_messages import ListLastLetters
from chronosdb.node.peers.task_messages import RerunJob
from chronosdb.wire import messages as m
from chronosdb.wire.letters import SUFFIX, dead_letter_topic
from chronosdb.wire.messages.dead_letters import LetterRange

# Front ends may not import `peers`.
__all__ = ["GroupOperations", "RerunJob"]


def _on_dead_letters(_: object, topic: str, **_kwargs: object) -> Resource:
    return Resource(Kind.TOPIC, dead_letter_topic(topic))


def _publishing_to_source(_: object, topic: str, **_kwargs: object) -> tuple[Permission, ...]:
    return (Permission(Action.PUBLISH, Resource(Kind.TOPIC, topic.removesuffix(SUFFIX))),)


def _redriving(session: object, request: m.ResolveDeadLetters) -> tuple[Permission, ...]:
    return _publishing_to_source(session, request.topic) if request.outcome == "redriven" else ()


def _reading_it(_: object, request: RerunJob) -> tuple[Permission]:
    return (Permission(Action.READ, Resource(Kind.TOPIC, request.topic)),)


def _consume_or_administer(
    session: BaseSession, topic: str, group: str, *_args: object, **_kwargs: object
) -> tuple[Permission]:
    """Return the permission to create a group. A consumer could create it by joining."""
    administer = Permission(Action.ADMINISTER, Resource(Kind.GROUP, topic, group))
    allowed = session.policy.allows(session.principal, administer)
    return (administer if allowed else Permission(Action.CONSUME, administer.resource),)


class GroupOperations(BaseSession):
    """The `Session` methods that manage consumer groups and dead letters."""

    @operation(Action.DESCRIBE, on_topic, m.ListGroups)
    async def list_groups(self, topic: str) -> list[m.GroupSummary]:
        """Return the groups of a topic that the principal may describe, sorted by name."""
        await self._open(topic)
        groups = await self._backend.groups.summaries(topic)
        return [g for g in groups if self._may(Action.DESCRIBE, Kind.GROUP, topic, g.name)]

    @operation(Action.DESCRIBE, on_group, m.DescribeGroup)
    async def describe_group(self, topic: str, group: str) -> m.GroupInfo:
        """Return a group's members and its progress in each partition."""
        await self._open(topic)
        return await self._backend.groups.describe(topic, group)

    @operation(Action.DESCRIBE, on_group, m.CreateGroup, _consume_or_administer, audited=True)
    async def create_group(
        self,
        topic: str,
        group: str,
        mode: str | None = None,
        start: str | int = "earliest",
        handler_rate: float | None = None,
    ) -> m.GroupControls:
        """Create a group unless it exists. `handler_rate` is its rate unless an update sets one."""
        return await self._backend.controls.create(topic, group, mode, start, handler_rate)

    @operation(Action.ADMINISTER, on_group, m.PauseGroup)
    async def pause_group(self, topic: str, group: str, reason: str = "") -> m.GroupControls:
        """Stop deliveries to a group."""
        return await self._backend.controls.pause(topic, group, reason)

    @operation(Action.ADMINISTER, on_group, m.ResumeGroup)
    async def resume_group(self, topic: str, group: str) -> m.GroupControls:
        """Continue deliveries to a group."""
        return await self._backend.controls.resume(topic, group)

    @operation(Action.ADMINISTER, on_group, m.UpdateGroup)
    async def update_group(
        self, topic: str, group: str, settings: dict[str, int | float], reset: list[str]
    ) -> m.GroupControls:
        """Change some of a group's limits and retry settings, and remove those in `reset`."""
        return await self._backend.controls.update(topic, group, settings, reset)

    @operation(Action.ADMINISTER, on_group, m.ResetGroup)
    async def reset_group(
        self, topic: str, group: str, to: str | int, *, dry_run: bool = False, force: bool = False
    ) -> list[m.GroupMove]:
        """Reset a group's cursors to "earliest", "latest" or a time in epoch milliseconds."""
        await self._open(topic)
        return list(
            await self._backend.groups.reset(topic, group, to, dry_run=dry_run, force=force)
        )

    @operation(Action.ADMINISTER, on_group, m.EvictMember)
    async def evict_member(self, topic: str, group: str, member: str) -> None:
        """Disconnect a member, so that its events go to the other members."""
        await self._backend.groups.evict(topic, group, member)

    @operation(Action.ADMINISTER, on_group, m.DeleteGroup)
    async def delete_group(self, topic: str, group: str) -> None:
        """Delete a group that has no members."""
        self._backend.webhooks.check_none(topic, group)
        await self._open(topic)
        await self._backend.groups.delete(topic, group)

    @operation(
        Action.CHANGE, _on_dead_letters, m.RetryDeadLetters, _publishing_to_source, audited=True
    )
    async def retry_dead_letters(
        self,
        topic: str,
        *,
        ids: list[str] | None = None,
        group: str | None = None,
        limit: int | None = None,
        remaining: list[LetterRange] | None = None,
    ) -> m.DeadLettersRetried:
        """Deliver dead letters again, each only to the group that failed and under its original id.

        Works on any node, and is safe to repeat. Without a `limit`, all matching letters are
        retried. With one, call again with the result's `remaining` until that is empty.
        """
        return await self._backend.letters.retry(topic, ids, group, limit, remaining)

    @operation(Action.PUBLISH, on_its_topic, RerunJob, _reading_it, audited=True)
    async def rerun(self, request: RerunJob) -> list[str]:
        """Run an event again in the groups in which it has failed, and return those. Works on any node."""
        backend = self._backend
        return await Rerunner(backend.broker, backend.stories, backend.letters).rerun(request)


@on_leader("list_dead_letters", m.ListDeadLetters, Action.READ)
async def _letters(_: Backend, leader: Partition, request: m.ListDeadLetters) -> m.DeadLettersPage:
    return await dead_letters.read_page(leader, request.position, request.limit)


@on_leader("list_last_letters", ListLastLetters, Action.READ)
async def _last(_: Backend, leader: Partition, request: ListLastLetters) -> m.DeadLettersPage:
    return await dead_letters.read_last_page(leader, request)


@on_leader("settle_dead_letters", m.SettleDeadLetters, Action.CHANGE, audited=True)
async def _settle(backend: Backend, leader: Partition, request: m.SettleDeadLetters) -> m.Done:
    return await backend.letters.settle(leader, request)


@on_leader(
    "resolve_dead_letters", m.ResolveDeadLetters, Action.CHANGE, also=_redriving, audited=True
)
async def _resolve(backend: Backend, leader: Partition, request: m.ResolveDeadLetters) -> m.Counted:
    return await backend.letters.redrive_or_purge(leader, request)
