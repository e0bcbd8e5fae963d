"""The webhooks that this node sends, and whatever keeps it from sending one.

A webhook is sent by the leader of its topic's first partition that has a leader, so that one sender
knows the endpoint's state and counts its calls. During a failover two nodes may briefly both send;
the group's leases still give each event to only one.
"""

import logging
from collections.abc import Callable
from typing import Final, NamedTuple, TypeAlias

import trio
from msgspec.structs import replace

from chronosdb.node.api.access import Action, Kind, Permission, Resource
from chronosdb.node.api.auth.accounts import Accounts
from chronosdb.node.api.auth.directory import ADMIN_USER
from chronosdb.node.api.webhooks.definition import (
    Keyring,
    OwnHeaders,
    Secret,
    decode_definition,
    own_headers,
)
from chronosdb.node.api.webhooks.destinations import Destinations
from chronosdb.node.configuration.origins import Origin, split_url
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.peers.fanout import Fanout
from chronosdb.raft import ClusterView
from chronosdb.wire import messages as m
from chronosdb.wire.problems import ProblemKind

logger = logging.getLogger(__name__)

#: A webhook's topic and group.
Key: TypeAlias = tuple[str, str]

GONE_REASON: Final = "the endpoint responded with 410 Gone"
#: A node lease ends without a change of the metadata, so it is checked this often.
_POLL_S: Final = 0.25


class Target(NamedTuple):
    """All that a sender needs to know about its webhook."""

    topic: str
    group: str
    origin: Origin
    path: str
    timeout_ms: int
    concurrency: int
    secrets: list[Secret]
    headers: OwnHeaders
    paused: bool
    #: Why no call may be made, with the remedy; empty if calls are allowed.
    obstacle: str
    ancestry: Ancestry = Ancestry()


class Targets:
    """Derives this node's webhooks from the metadata. `may_lead` tells if it has a node lease."""

    def __init__(
        self,
        metadata: Metadata,
        fanout: Fanout,
        may_lead: Callable[[], bool],
        *,
        accounts: Accounts | None,
        destinations: Destinations,
        keyring: Keyring,
    ) -> None:
        self.destinations = destinations
        self.keyring = keyring
        #: Returns the status of a webhook's sender, or None if it has none on this node.
        self.sender_status: Callable[[Key], m.WebhookStatus | None] = lambda _key: None
        self._metadata = metadata
        self._fanout = fanout
        self._may_lead = may_lead
        #: None if the node does not require authentication.
        self._accounts = accounts
        self._targets: dict[Key, Target] = {}
        #: The parts of the metadata from which `_targets` was derived.
        self._sources: tuple[object, ...] = (None,) * 4
        self._view: ClusterView | None = None

    def node_of(self, topic: str) -> str:
        """Return the node that sends a topic's webhooks, or "" if it has no leader."""
        if not self._fanout.has_peers:
            return self._fanout.me
        info = self._metadata.view.topics.get(topic)
        return "" if info is None else next(filter(None, info.leaders), "")

    def has_cluster(self) -> bool:
        """Tell whether this node belongs to a cluster that can elect leaders."""
        return self._fanout.has_peers and self._may_lead()

    def goes_on(self, key: Key) -> bool:
        """Tell whether a webhook still exists, and is not blocked on this node."""
        target = self.local().get(key)
        return key in self._metadata.view.webhooks and not (target and target.obstacle)

    def local(self) -> dict[Key, Target]:
        """Return the webhooks assigned to this node. The object is replaced when they change."""
        view = self._metadata.view
        sources = (view.webhooks, view.groups, view.topics, view.accounts)
        if any(now is not then for now, then in zip(sources, self._sources, strict=True)):
            keys = (key for key in view.webhooks if self.node_of(key[0]) == self._fanout.me)
            before = self._targets
            kept = self._unchanged()
            self._targets = {key: kept.get(key) or self._target(key) for key in keys}
            self._sources = sources
            self._view = view
            for key, target in self._targets.items():
                if target.obstacle and (key not in before or not before[key].obstacle):
                    logger.warning("webhook %s/%s is blocked: %s", *key, target.obstacle)
        return self._targets

    async def follow(self, apply: Callable[[dict[Key, Target]], None]) -> None:
        """Pass the webhooks that may be sent to `apply` whenever they change, until cancelled."""
        applied = None
        while True:
            changed = self._metadata.changed
            targets = self.local()
            may_lead = self._may_lead()
            if applied != (targets, may_lead):
                applied = targets, may_lead
                apply({key: one for key, one in targets.items() if may_lead and not one.obstacle})
            with trio.CancelScope() as scope:
                if targets and self._fanout.has_peers:
                    scope.relative_deadline = _POLL_S
                await changed.wait()

    def statuses(self, only: Key | None = None) -> dict[Key, m.WebhookStatus]:
        """Return the status of each webhook that is assigned to this node, or `only` of one."""
        found = {}
        targets = self.local()
        for key in targets if only is None else targets.keys() & {only}:
            target = targets[key]
            status = self.sender_status(key) or m.WebhookStatus("unknown", "its sender is starting")
            if target.obstacle:
                status = replace(status, state="blocked", detail=target.obstacle)
            elif target.paused:
                reason = self._metadata.view.groups[key].pause_reason
                status = replace(status, state="paused", detail=reason)
            found[key] = replace(status, node=self._fanout.me)
        return found

    async def problems(self) -> list[m.Problem]:
        """Report this node's webhooks that make no progress, unless a person has paused them."""
        found = []
        for (topic, group), status in self.statuses().items():
            kind = ProblemKind.WEBHOOK_STOPPED
            text = f"is {status.state}: {status.detail}"
            if status.state == "down":
                kind = ProblemKind.WEBHOOK_DOWN
                text = f"{text}; its events wait for the endpoint"
            elif status.state == "failing":
                kind = ProblemKind.WEBHOOK_FAILING
                text += (
                    "; its recent calls have all failed, so check the endpoint and its credentials"
                )
            elif (status.state, status.detail) == ("paused", GONE_REASON):
                text += f"; fix or update it, then run `chronos webhook resume {topic} {group}`"
            elif status.state != "blocked":
                continue
            message = f"webhook {group} of topic {topic} {text}"
            found.append(kind.problem(message, topic=topic, group=group))
        return found

    def _unchanged(self) -> dict[Key, Target]:
        """Return the targets that need not be derived again, which would decrypt their secrets."""
        view = self._metadata.view
        then = self._view
        if then is None or not self._targets or then.accounts is not view.accounts:
            return {}
        old = then.webhooks
        new = view.webhooks
        kept = {key: one for key, one in self._targets.items() if old[key] is new.get(key)}
        for key, _, _ in view.groups.changed_items(then.groups):
            kept.pop(key, None)
        return kept

    def _target(self, key: Key) -> Target:
        view = self._metadata.view
        definition = decode_definition(view.webhooks[key].definition)
        origin, path = split_url(definition.url)
        secrets = self.keyring.secrets(view.webhooks[key])
        obstacle = self.destinations.refusal(origin) or self._owner_obstacle(key, definition.owner)
        if not obstacle and (not secrets or secrets[0].info != definition.secrets[0]):
            obstacle = (
                f"node {self._fanout.me} lacks the key of its secret, as after a restore; give it"
                " the original --webhook-key-file if there was one, or run `chronos webhook rotate"
                f" {key[0]} {key[1]}`, with --secret-file to keep the endpoint's secret"
            )
        headers = own_headers(view.webhooks[key])
        if not obstacle and definition.header_names and not headers.pairs:
            obstacle = (
                f"it lacks the values of its headers ({', '.join(definition.header_names)}), as after"
                f" a restore; run `chronos webhook update {key[0]} {key[1]} --header @FILE`"
            )
        paused = bool(view.groups[key].paused_ms)
        return Target(
            *key,
            origin,
            path,
            definition.timeout_ms,
            definition.concurrency,
            secrets,
            headers,
            paused,
            obstacle,
            Ancestry.of(view.topics[key[0]]),
        )

    def _owner_obstacle(self, key: Key, owner: str) -> str:
        if self._accounts is None or owner in {"", ADMIN_USER.name}:
            return ""
        directory = self._accounts.directory
        user = directory.users.get(owner)
        need = Permission(Action.CONSUME, Resource(Kind.GROUP, *key))
        if user is not None and directory.allowing(user, need):
            return ""
        return (
            f"its owner {owner!r} may no longer consume from the group; restore the grant, or take"
            f" the webhook over with `chronos webhook update {key[0]} {key[1]} --url URL`"
        )
