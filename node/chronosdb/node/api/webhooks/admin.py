"""Creates, describes, changes and deletes webhooks. Any node accepts a request, and may repeat it.

The URL, timeout, concurrency and secrets are the webhook's own record. Everything else is its group's.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import trio
from msgspec.structs import replace

from chronosdb.common.controls import check_controls
from chronosdb.common.webhook_credentials import check_headers, secret_bytes
from chronosdb.node.api.webhooks.definition import (
    Definition,
    decode_definition,
    encode_definition,
    with_headers,
)
from chronosdb.node.api.webhooks.targets import Key, Targets
from chronosdb.node.broker.broker import Broker
from chronosdb.node.configuration.origins import split_url
from chronosdb.node.groups.admin import GroupAdmin
from chronosdb.node.groups.controls import ControlAdmin, controls_of
from chronosdb.node.groups.pulling.server import pull_mode
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.raft import SwapWebhook, WebhookRecord
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, NotFound

logger = logging.getLogger(__name__)

_TIMEOUT_MS: Final = 30_000
_CONCURRENCY: Final = 16
#: Retries span about three days. Leases are short, so that a failed node's events are redelivered
#: soon. A running sender extends its leases.
_GROUP_DEFAULTS: Final = {
    "max_attempts": 20,
    "backoff_ms": 5_000,
    "backoff_max_ms": 12 * 3_600_000,
    "ack_timeout_ms": 10_000,
}
#: The limits that belong to the group, and that 0 removes.
_LIMITS: Final = ("rate", "key_rate", "key_concurrency")
_NO_RECORD: Final = WebhookRecord(b"")
_STATUS_TIMEOUT_MS: Final = 1_000
#: The wait for a deleted webhook's sender to leave its group.
_LEAVE_S: Final = 6.0
_LEAVE_POLL_S: Final = 0.25


class WebhookAdmin:
    """The administrative operations on webhooks. `owner` is the caller, or "" without a login."""

    def __init__(
        self,
        broker: Broker,
        metadata: Metadata,
        fanout: Fanout,
        clock: Clock,
        *,
        groups: GroupAdmin,
        controls: ControlAdmin,
        targets: Targets,
    ) -> None:
        self.targets = targets
        self._broker = broker
        self._metadata = metadata
        self._fanout = fanout
        self._clock = clock
        self._groups = groups
        self._controls = controls
        self._keyring = targets.keyring
        fanout.serve(f.ReportWebhooks, self._serve_report)

    async def create(
        self,
        key: Key,
        settings: m.WebhookSettings,
        *,
        mode: str | None,
        start: str | int,
        token: bytes,
        owner: str,
        credentials: m.WebhookCredentials | None,
    ) -> m.WebhookIssued:
        """Create a webhook, and its group unless that exists.

        Raises:
            InvalidArgument: the URL or a setting is invalid, or the destination is not allowed.
            Conflict: the webhook exists, or its group has another mode.
        """
        if settings.url is None:
            raise InvalidArgument("a new webhook needs a url")
        await self.targets.destinations.check(settings.url)
        await self._catch_up()
        headers, secret = self._checked(credentials)
        if key not in self._metadata.view.webhooks:
            controls = self._new_controls(key, settings)
            if settings.limits_keys:
                self._check_key_limits(key, mode)
            await self._controls.create(*key, mode, start)
            await self._controls.update(*key, controls, ())
            now_ms = self._clock.now_ms()
            definition = Definition(settings.url, _TIMEOUT_MS, _CONCURRENCY, owner, now_ms)
            record = WebhookRecord(encode_definition(_changed(definition, settings)))
            record = self._keyring.rotated(record, token, now_ms, 0, secret)
            await self._swap(key, _NO_RECORD, with_headers(record, headers or {}))
        return await self._issued(key, token)

    async def update(
        self,
        key: Key,
        settings: m.WebhookSettings,
        owner: str,
        credentials: m.WebhookCredentials | None,
    ) -> m.Webhook:
        """Change the settings that are not None. The user who sets the URL owns the webhook."""
        if settings.url is not None:
            await self.targets.destinations.check(settings.url)
        record = await self._latest(key)
        headers, secret = self._checked(credentials)
        if secret:
            raise InvalidArgument("an update cannot change the secret; rotate it")
        if headers is None and settings.url is not None:
            _check_same_origin(decode_definition(record.definition), settings.url)
        controls = _controls(settings)
        reset = [name for name in _LIMITS if getattr(settings, name) == 0]
        if controls or reset:
            await self._controls.update(*key, controls, reset)
        definition = _changed(decode_definition(record.definition), settings)
        if settings.url is not None:
            definition = replace(definition, owner=owner)
        changed = record._replace(definition=encode_definition(definition))
        await self._swap(
            key, record, changed if headers is None else with_headers(changed, headers)
        )
        return await self._described(key)

    async def rotate(
        self, key: Key, overlap_ms: int, token: bytes, credentials: m.WebhookCredentials | None
    ) -> m.WebhookIssued:
        """Issue a new secret, and let the earlier ones expire within `overlap_ms`."""
        record = await self._latest(key)
        headers, secret = self._checked(credentials)
        if headers is not None:
            raise InvalidArgument("a rotation cannot change the headers; update the webhook")
        if self._keyring.issued_for(record, token) is None:
            rotated = self._keyring.rotated(record, token, self._clock.now_ms(), overlap_ms, secret)
            await self._swap(key, record, rotated)
        return await self._issued(key, token)

    async def delete(self, key: Key, *, keep_group: bool) -> None:
        """Delete a webhook and, once its sender has left, its group."""
        await self._broker.run_shielded(partial(self._delete, key, keep_group=keep_group))

    async def get(self, key: Key) -> m.Webhook:
        """Return a webhook, or raise NotFound."""
        await self._broker.lookup(partial(self._record, key))
        return await self._described(key)

    async def select(self, wanted: Callable[[Key], bool]) -> list[m.Webhook]:
        """Return the wanted webhooks in order, each with the status that its node reports."""
        keys = list(filter(wanted, self._metadata.view.webhooks))
        nodes = {self.targets.node_of(topic) for topic, _ in keys}
        request = f.ReportWebhooks(keys[0] if len(keys) == 1 else None)
        replies = await self._fanout.each(
            sorted(nodes - {""}), request, f.WebhookReport, within_ms=_STATUS_TIMEOUT_MS
        )
        reports = [reply for reply in replies.values() if isinstance(reply, f.WebhookReport)]
        statuses = {(t, g): status for report in reports for t, g, status in report.statuses}
        keys = sorted(filter(wanted, self._metadata.view.webhooks))
        return [self._webhook(key, statuses.get(key)) for key in keys]

    def check_none(self, topic: str, group: str | None = None) -> None:
        """Raise Conflict if a group that is about to be deleted, or any of a topic, has a webhook."""
        for of, name in self._metadata.view.webhooks:
            if of == topic and group in {None, name}:
                raise Conflict(
                    f"group {name!r} of topic {topic!r} is a webhook; delete it with `chronos webhook"
                    f" delete {topic} {name}`"
                )

    def _checked(self, given: m.WebhookCredentials | None) -> tuple[dict[str, str] | None, bytes]:
        """Return the headers or None, and the secret or b""."""
        if given is None:
            return None, b""
        headers = None if given.headers is None else check_headers(given.headers)
        return headers, b"" if given.secret is None else secret_bytes(given.secret)

    def _check_key_limits(self, key: Key, mode: str | None) -> None:
        """Refuse limits per key before a group is created that could not have them."""
        if mode != "fair" and key not in self._metadata.view.groups:
            raise InvalidArgument(
                "a webhook with key_concurrency or key_rate needs the mode 'fair'"
            )

    def _new_controls(self, key: Key, settings: m.WebhookSettings) -> dict[str, float]:
        """Return the given controls, and defaults for those that the group and topic do not set."""
        explicit: dict[str, float] = dict(self._broker.topic(key[0]).settings)
        if (group := self._metadata.view.groups.get(key)) is not None:
            pull_mode(group.group, group.mode)
            explicit |= group.controls
        given = _controls(settings)
        chosen = _GROUP_DEFAULTS | explicit | given
        controls = {k: chosen[k] for k in _GROUP_DEFAULTS if k not in explicit} | given
        if "backoff_ms" in controls and chosen["backoff_ms"] > chosen["backoff_max_ms"]:
            if "backoff_ms" in given:
                raise InvalidArgument(
                    f"backoff is {given['backoff_ms']} ms, more than backoff_max,"
                    f" {chosen['backoff_max_ms']} ms: raise that too"
                )
            controls["backoff_ms"] = chosen["backoff_max_ms"]
        return controls

    async def _delete(self, key: Key, *, keep_group: bool) -> None:
        await self._swap(key, await self._latest(key), _NO_RECORD)
        give_up_s = trio.current_time() + _LEAVE_S
        # A new webhook may take over the group meanwhile.
        while not keep_group and key not in self._metadata.view.webhooks:
            try:
                await self._groups.delete(*key)
            except NotFound:
                return
            except ChronosError as error:
                if trio.current_time() >= give_up_s:
                    raise Conflict(
                        f"the webhook was deleted, but not its group: {error}. Then run `chronos"
                        f" group delete {key[0]} {key[1]}`"
                    ) from None
                await trio.sleep(_LEAVE_POLL_S)
            else:
                return

    async def _catch_up(self) -> None:
        if self._fanout.has_peers:
            await self._metadata.read()

    async def _latest(self, key: Key) -> WebhookRecord:
        await self._catch_up()
        return self._record(key)

    def _record(self, key: Key) -> WebhookRecord:
        if (record := self._metadata.view.webhooks.get(key)) is None:
            raise NotFound(
                f"topic {key[0]!r} has no webhook {key[1]!r}; see `chronos webhook list`"
            )
        return record

    async def _swap(self, key: Key, old: WebhookRecord, new: WebhookRecord) -> None:
        if new == old:
            return
        # Stopping calls or replacing a secret must work on a nearly full disk, unlike `change`.
        commit = self._metadata.submit if old.definition else self._metadata.change
        await commit(SwapWebhook(*key, old.definition, *new))
        await self._metadata.propagate()
        if not new.definition:
            logger.info("webhook %s/%s was deleted", *key)
        else:  # The rest of a URL may hold a token.
            origin, _ = split_url(decode_definition(new.definition).url)
            logger.info("webhook %s/%s to %s was stored", *key, origin)

    async def _issued(self, key: Key, token: bytes) -> m.WebhookIssued:
        secret = self._keyring.issued_for(self._record(key), token)
        if secret is None:
            raise Conflict(
                f"topic {key[0]!r} already has the webhook {key[1]!r}; change it with `chronos"
                " webhook update`, or get a new secret with `chronos webhook rotate`"
            )
        return m.WebhookIssued(f.NO_REQUEST, await self._described(key), secret.text)

    async def _described(self, key: Key) -> m.Webhook:
        found = await self.select(key.__eq__)
        self._record(key)  # It may have been deleted meanwhile.
        return found[0]

    def _webhook(self, key: Key, status: m.WebhookStatus | None) -> m.Webhook:
        definition = decode_definition(self._record(key).definition)
        group = self._broker.group(*key)
        controls = controls_of(group)
        policy = self._broker.retry_policy(key[0]).overridden(group.controls)
        newest, *older = definition.secrets
        now_ms = self._clock.now_ms()
        node = self.targets.node_of(key[0])
        silence = f"node {node} did not report on it" if node else "its topic has no leader"
        return m.Webhook(
            *key,
            url=definition.url,
            mode=group.mode,
            concurrency=min(definition.concurrency, controls.concurrency or definition.concurrency),
            rate=controls.rate,
            timeout_ms=definition.timeout_ms,
            max_attempts=policy.max_attempts,
            backoff_ms=policy.backoff_ms,
            backoff_max_ms=policy.backoff_max_ms,
            owner=definition.owner,
            created_ms=definition.created_ms,
            rotated_ms=newest.created_ms,
            overlap_until_ms=max(
                (s.expires_ms or 0 for s in older if s.signs_at(now_ms)), default=None
            ),
            status=status or m.WebhookStatus("unknown", silence, node),
            header_names=definition.header_names,
            key_concurrency=controls.key_concurrency,
            key_rate=controls.key_rate,
        )

    async def _serve_report(self, _peer: str, request: f.ReportWebhooks) -> f.WebhookReport:
        await trio.lowlevel.checkpoint()
        statuses = self.targets.statuses(request.only)
        return f.WebhookReport([(*key, one) for key, one in statuses.items()])


def _check_same_origin(definition: Definition, url: str) -> None:
    """Refuse a URL that would disclose the values of a webhook's headers to another origin."""
    if definition.header_names and split_url(url)[0] != split_url(definition.url)[0]:
        raise InvalidArgument(
            "the webhook has headers, which are not sent to another origin unasked: give them"
            " again with the URL (--header), or remove them (--no-headers)"
        )


def _changed(definition: Definition, settings: m.WebhookSettings) -> Definition:
    return replace(definition, **_given(settings, "url", "timeout_ms", "concurrency"))


def _controls(settings: m.WebhookSettings) -> dict[str, float]:
    """Return the validated settings that belong to the group."""
    limits = {name: limit for name, limit in _given(settings, *_LIMITS).items() if limit}
    controls = limits | _given(settings, "max_attempts", "backoff_ms", "backoff_max_ms")
    check_controls(controls)
    return controls


def _given(settings: m.WebhookSettings, *names: str) -> dict[str, Any]:
    return {name: value for name in names if (value := getattr(settings, name)) is not None}
