"""The cluster's metadata as a deterministic state machine.

Any input yields a `Result` and leaves a valid state. Commands are validated before anything
changes, and time comes only from their timestamps. Values are immutable and shared with views.
"""

import logging
from collections.abc import Callable
from typing import Any

from chronosdb.raft.errors import UnsupportedCommandError
from chronosdb.raft.machine import former_levels
from chronosdb.raft.machine.accounts import Accounts
from chronosdb.raft.machine.commands import (
    GROUP_COMMANDS,
    NODE_COMMANDS,
    SPLIT_COMMANDS,
    AlterPartitions,
    BumpEpochs,
    ChangeVoters,
    Command,
    CreateTopic,
    DeleteGroup,
    DeleteTopic,
    GroupCommand,
    NodeCommand,
    Noop,
    PauseGroup,
    PlanMoves,
    PutClusterSettings,
    PutSchedule,
    RegisterIncarnation,
    RemoveNode,
    Request,
    ResumeRestore,
    ScheduleCommand,
    SetReplication,
    SplitCommand,
    SwapAccount,
    SwapWebhook,
    UpdateTopic,
)
from chronosdb.raft.machine.encoding import decode
from chronosdb.raft.machine.features import LEVEL_SETTING
from chronosdb.raft.machine.groups import Groups
from chronosdb.raft.machine.names import quoted
from chronosdb.raft.machine.nodes import Nodes
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.schedules import Schedules
from chronosdb.raft.machine.sessions import Sessions
from chronosdb.raft.machine.settings import (
    CLUSTER_SETTINGS,
    FORKED_MS_SETTING,
    FORKED_SETTING,
    INSTANCE_SETTING,
    LOGINS_SETTING,
    RESTORE_PAUSED_SETTING,
    Settings,
    frozen,
    settings_problem,
)
from chronosdb.raft.machine.sites import live_sites
from chronosdb.raft.machine.topics import Topics, missing_topic
from chronosdb.raft.machine.view import ClusterView, groups_of
from chronosdb.raft.machine.voters import Voters, change_problem
from chronosdb.raft.machine.webhooks import Webhooks

_IMAGE_VERSION = 4
#: Image version -> defaults for the trailing fields it lacks: schedules, voters, settings.
_EMPTY_SINCE: dict[int, list[Any]] = {1: [[], [0, ()], {}], 2: [[0, ()], {}], 3: [], 4: []}
_log = logging.getLogger(__name__)


class ClusterState:
    """All metadata, changed only by `apply`."""

    def __init__(self) -> None:
        #: The latest timestamp of an applied command; in old journals, the highest.
        self.clock_ms = 0
        #: Log index of the last command that changed the view.
        self._version = 0
        #: Log index of the command being applied.
        self._index = 0
        self._topics = Topics()
        #: Invariant: every group's topic exists.
        self._groups = Groups()
        self._nodes = Nodes()
        #: The applied voter set. `membership.py` tracks the latest one in the log.
        self._voters = Voters(0, ())
        self._settings: Settings = frozen({})
        #: Invariant: every schedule's topic exists.
        self._schedules = Schedules()
        self._accounts = Accounts({})
        #: Invariant: every webhook's group exists.
        self._webhooks = Webhooks({})
        self._sessions = Sessions()
        #: Handlers by command type. Unlisted types are schedule commands.
        self._appliers: dict[type, Callable[[Any], Result]] = {
            CreateTopic: self._create_topic,
            DeleteTopic: self._delete_topic,
            SetReplication: lambda c: self._topics.set_replication(c, live_sites(self._nodes.view)),
            UpdateTopic: lambda c: self._topics.update(c, live_sites(self._nodes.view)),
            **dict.fromkeys(SPLIT_COMMANDS, self._split_topic),
            **dict.fromkeys(GROUP_COMMANDS, self._change_groups),
            **dict.fromkeys(NODE_COMMANDS, self._change_nodes),
            ChangeVoters: self._change_voters,
            AlterPartitions: self._alter_partitions,
            PlanMoves: lambda c: self._topics.plan(c, self._nodes.may_hold),
            PutClusterSettings: self._put_settings,
            ResumeRestore: self._resume_restore,
            BumpEpochs: self._bump_epochs,
            SwapAccount: self._swap_account,
            SwapWebhook: lambda c: self._webhooks.swap(c, self._groups.view),
            Noop: lambda _: Result(Status.OK),
        }
        self._view: ClusterView | None = None

    @property
    def view(self) -> ClusterView:
        """An immutable view of the metadata, cached until the next change."""
        if self._view is None:
            self._view = ClusterView(
                version=self._version,
                topics=self._topics.view,
                groups=self._groups.view,
                nodes=self._nodes.view,
                next_topic_id=self._topics.next_id,
                schedules=self._schedules.view,
                voters=self._voters.names,
                voters_base=self._voters.index,
                settings=self._settings,
                accounts=self._accounts.view,
                webhooks=self._webhooks.view,
            )
        return self._view

    @classmethod
    def from_view(cls, view: ClusterView) -> ClusterState:
        """Rebuild the state machine from a read-only copy, with an empty deduplication cache."""
        state = cls()
        state._version = view.version
        state._topics = Topics.from_view(view.topics, view.next_topic_id)
        state._groups = Groups.from_view(view.groups)
        state._nodes = Nodes.from_view(view.nodes)
        state._schedules = Schedules(view.schedules)
        state._voters = Voters(view.voters_base, view.voters)
        state._settings = frozen(view.settings)
        state._accounts = Accounts(view.accounts)
        state._webhooks = Webhooks(view.webhooks)
        return state

    def result_of(self, request: Request) -> Result | None:
        """Return the cached result of a request that was already applied, or None."""
        return self._sessions.cached_result(request.client_id, request.seq)

    def apply_blob(self, blob: bytes, index: int) -> Result:
        """Decode and apply the command at log `index`; if malformed, return `unsupported`."""
        try:
            return self.apply(decode(blob), index)
        except UnsupportedCommandError as error:
            return Result(Status.UNSUPPORTED, str(error))
        except MemoryError:
            raise  # A local failure: skipping the command would make this replica diverge.
        except Exception as error:  # noqa: BLE001 - see below
            # Raising would stop every replica at this entry, even after a restart.
            _log.exception("cannot apply the metadata command at index %d; skipping it", index)
            return Result(
                Status.INTERNAL, f"the command was skipped after an internal {type(error).__name__}"
            )

    def apply(self, request: Request, index: int) -> Result:
        """Apply a request exactly once; a repeated request id returns the original result."""
        known = self.result_of(request)
        if known is not None:
            return known
        assert index > self._version, (index, self._version)
        self._index = index
        if request.ts_ms > self.clock_ms or (
            request.ts_ms and self._level >= former_levels.CORRECTED_CLOCK
        ):
            self.clock_ms = request.ts_ms
        before = self._parts()
        result = self._dispatch(request.command)
        if any(now is not then for now, then in zip(self._parts(), before, strict=True)):
            self._version = index
            self._view = None
        self._sessions.remember(request.client_id, request.seq, result)
        return result

    def _parts(self) -> tuple[object, ...]:
        """Return the current parts of the metadata, such as its topics and its groups.

        Each is an immutable object, so a caller can detect a change by comparing with `is`.
        """
        parts = (self._topics, self._groups, self._nodes, self._schedules, self._accounts)
        return (*(part.view for part in parts), self._webhooks.view, self._voters, self._settings)

    @property
    def _level(self) -> int:
        return self._settings.get(LEVEL_SETTING, 0)

    def _dispatch(self, command: Command) -> Result:
        return self._appliers.get(type(command), self._change_schedules)(command)

    def _create_topic(self, c: CreateTopic) -> Result:
        sites = live_sites(self._nodes.view)
        return self._topics.create(c, self._index, self.clock_ms, sites, self._settings)

    def _delete_topic(self, c: DeleteTopic) -> Result:
        result = self._topics.delete(c)
        if result.ok:
            was_held = self._holds_restored_groups()
            self._groups.delete_of_topic(c.name)
            self._review_restore_pause(was_held=was_held)
            self._schedules.delete_of_topic(c.name)
            self._webhooks.delete_of(c.name)
        return result

    def _split_topic(self, c: SplitCommand) -> Result:
        now_ms = self.clock_ms if self._level >= former_levels.DATED_SPLITS else 0
        return self._topics.split(c, self._index, groups_of(self._groups.view, c.topic), now_ms)

    def _alter_partitions(self, c: AlterPartitions) -> Result:
        return self._topics.alter(c, self._index, self._nodes.may_hold, self._level)

    def _change_groups(self, c: GroupCommand) -> Result:
        if isinstance(c, DeleteGroup):
            self._webhooks.delete_of(c.topic, c.group)
        was_held = self._holds_restored_groups()
        result = self._groups.apply(c, self._topics.get(c.topic), self._index, self.clock_ms)
        is_resumed = isinstance(c, PauseGroup) and not c.paused
        if is_resumed or isinstance(c, DeleteGroup):
            self._review_restore_pause(was_held=was_held, is_resumed=is_resumed)
        return result

    def _holds_restored_groups(self) -> bool:
        return RESTORE_PAUSED_SETTING in self._settings and bool(self._restored_groups())

    def _review_restore_pause(self, *, was_held: bool, is_resumed: bool = False) -> None:
        """End a paused restore if a command has just resumed or deleted the last of its groups.

        In an old journal, only a resume ends it.
        """
        counts = is_resumed or self._level >= former_levels.RESTORE_ENDS
        if was_held and counts and not self._restored_groups():
            self._end_restore_pause()

    def _resume_restore(self, _: ResumeRestore) -> Result:
        self._end_restore_pause()
        for topic, group in self._restored_groups():
            self._change_groups(PauseGroup(topic, group, paused=False))
        return Result(Status.OK)

    def _restored_groups(self) -> list[tuple[str, str]]:
        """Return the groups that a restore has paused."""
        return [key for key, group in self._groups.view.items() if group.is_paused_by_restore]

    def _end_restore_pause(self) -> None:
        settings = dict(self._settings)
        if settings.pop(RESTORE_PAUSED_SETTING, None):
            self._settings = frozen(settings)

    def _change_nodes(self, c: NodeCommand) -> Result:
        if isinstance(c, RemoveNode):
            problem = self._removal_problem(c.node)
            if problem:
                return Result(Status.CONFLICT, f"node {quoted(c.node)} {problem}")
        before = self._nodes.view.get(c.node)
        result = self._nodes.apply(c)
        if result.ok and isinstance(c, RemoveNode):
            self._topics.cancel_moves_to(c.node)
        last = before.incarnation if before is not None else 0
        # A repeated registration of the same incarnation keeps its leaderships.
        if result.ok and isinstance(c, RegisterIncarnation) and c.incarnation > last:
            self._topics.vacate(c.node, self._index)
        return result

    def _removal_problem(self, node: str) -> str | None:
        """Return the reason why a node cannot be removed, or None."""
        if node in self._voters.names:
            return "is a voter; remove it from the voters first"
        topic = self._topics.held_by(node)
        return f"holds partitions of topic {quoted(topic)}; move them first" if topic else None

    def _change_voters(self, c: ChangeVoters) -> Result:
        problem = change_problem(self._voters, c)
        if problem:
            return Result(Status.CONFLICT, problem)
        self._voters = Voters(self._index, c.voters)
        return Result(Status.OK)

    def _put_settings(self, c: PutClusterSettings) -> Result:
        problem = settings_problem(c.settings, CLUSTER_SETTINGS)
        if problem:
            return Result(Status.INVALID, problem)
        settings = dict(c.settings)
        if settings.get(LEVEL_SETTING, 0) < self._level:
            settings[LEVEL_SETTING] = self._level
        if INSTANCE_SETTING in self._settings:  # Nodes that start together each propose one.
            settings[INSTANCE_SETTING] = self._settings[INSTANCE_SETTING]
            settings[FORKED_SETTING] = self._settings.get(FORKED_SETTING, 0)
            settings.pop(FORKED_MS_SETTING, None)
            if FORKED_MS_SETTING in self._settings:
                settings[FORKED_MS_SETTING] = self._settings[FORKED_MS_SETTING]
        # This command neither begins nor ends a paused restore, even if its view was stale.
        settings.pop(RESTORE_PAUSED_SETTING, None)
        if RESTORE_PAUSED_SETTING in self._settings:
            settings[RESTORE_PAUSED_SETTING] = 1
        if LOGINS_SETTING in self._settings:
            settings[LOGINS_SETTING] = 1
        if settings != self._settings:
            self._settings = frozen(settings)
        return Result(Status.OK)

    def _swap_account(self, c: SwapAccount) -> Result:
        return self._accounts.swap(c)

    def _bump_epochs(self, c: BumpEpochs) -> Result:
        if not self._nodes.may_hold(c.node):
            return Result(Status.NOT_FOUND, f"node {quoted(c.node)} is not registered")
        self._topics.bump_epochs(c.node, self._index)
        return Result(Status.OK)

    def _change_schedules(self, c: ScheduleCommand) -> Result:
        if isinstance(c, PutSchedule) and self._topics.get(c.topic) is None:
            return missing_topic(c.topic)
        return self._schedules.apply(c, self._index, self._level)

    def to_plain(self, *, lazy: bool = False) -> list[Any]:
        """Serialize the whole state for a snapshot (FORMAT.md); `lazy` defers the schedules."""
        return [
            _IMAGE_VERSION,
            self.clock_ms,
            self._version,
            self._topics.next_id,
            self._nodes.to_plain(),
            self._topics.to_plain(),
            self._groups.to_plain(),
            self._sessions.to_plain(),
            self._schedules.rows() if lazy else self._schedules.to_plain(),
            [self._voters.index, self._voters.names],
            dict(self._settings),
            # Omitted when empty, so that an upgrade can be rolled back until it is finalized.
            *([dict(self._accounts.view)] if self._accounts.view or self._webhooks.view else []),
            *([self._webhooks.to_plain()] if self._webhooks.view else []),
        ]

    def restore(self, plain: list[Any]) -> None:
        """Load the state from a snapshot; raise ValueError for an unsupported version."""
        version, *rest = plain
        if version not in _EMPTY_SINCE:
            raise ValueError(
                f"unsupported snapshot state version {version}; this version reads 1 to "
                f"{_IMAGE_VERSION}"
            )
        rest += _EMPTY_SINCE[version]
        self.clock_ms, self._version, next_id, nodes, topics, groups, *rest = rest
        sessions, schedules, (base, voters), cluster, *optional = rest
        self._accounts = Accounts(optional[0] if optional else {})
        self._webhooks = Webhooks.from_plain(optional[1] if len(optional) > 1 else [])
        self._nodes = Nodes.from_plain(nodes)
        self._topics = Topics.from_plain(topics, next_id)
        self._groups = Groups.from_plain(groups)
        self._voters = Voters(base, tuple(voters))
        self._settings = frozen(cluster)
        self._sessions = Sessions.from_plain(sessions)
        self._schedules = Schedules.from_plain(schedules)
        self._view = None
