"""Administration of webhooks: groups whose member is an HTTP endpoint."""

import builtins
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, TypedDict, Unpack

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.runtime.seams import Seams
from chronosdb.common.arguments import (
    check_name,
    check_start,
    span_ms,
    webhook_credentials,
    webhook_settings,
)
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Duration, Time
from chronosdb.wire.limits import MAX_DELAY_MS
from chronosdb.wire.messages import Webhook

_TOKEN_BYTES: Final = 16


class WebhookOptions(TypedDict, total=False):
    """The settings of a webhook. One that is absent or None keeps its value, or its default."""

    #: The most calls in progress. Default: 16.
    concurrency: int | None
    #: The most calls per second; 0: no limit, which is the default.
    rate: float | None
    #: The time that the endpoint has to respond. Default: 30 s.
    timeout: Duration | None
    #: The failures after which an event becomes a dead letter. Default: 20.
    max_attempts: int | None
    #: The delay before the first retry, which doubles up to `backoff_max`. Defaults: 5 s and 12 h.
    backoff: Duration | None
    backoff_max: Duration | None
    #: Like `concurrency` and `rate`, for each key of a fair webhook; 0: no limit, the default.
    key_concurrency: int | None
    key_rate: float | None


@dataclass(frozen=True, slots=True)
class IssuedSecret:
    """A webhook and its new signing secret. Store the secret now: it cannot be read again."""

    webhook: Webhook
    secret: str = field(repr=False)


class Webhooks:
    """Webhooks, available as `Client.webhooks`. See docs/webhooks.md.

    To pause one, use `Client.pause_group`. Methods raise NotFound for an unknown topic or webhook.
    """

    def __init__(self, cluster: Cluster, seams: Seams) -> None:
        self._cluster = cluster
        self._seams = seams

    async def create(
        self,
        topic: str,
        group: str,
        url: str,
        *,
        mode: Literal["shared", "keyed", "fair"] | None = None,
        start: Time = "earliest",
        headers: Mapping[str, str] | None = None,
        secret: str | None = None,
        **settings: Unpack[WebhookOptions],
    ) -> IssuedSecret:
        """Post a group's events to `url` when they are due, and return the signing secret.

        Args:
            topic: The group's topic.
            group: The group, which is created unless it exists.
            url: The endpoint. The nodes must allow its origin with `--webhook-allow`.
            mode: "keyed" sends the events of each key one at a time, in order, and "fair" lets
                keys take turns. By default, an existing group keeps its mode and a new one is
                "shared".
            start: Where a new group starts: "earliest", "latest" or a time.
            headers: Sent with each call, such as `Authorization`. Their values cannot be read again.
            secret: The signing secret that the endpoint has, as `whsec_...`. By default, a new one.
            **settings: `concurrency`, `rate`, `timeout`, `max_attempts`, `backoff`, `backoff_max`,
                and in fair mode `key_concurrency` and `key_rate`.

        Raises:
            InvalidArgument: the URL is malformed or not allowed, or a setting is out of bounds.
            Conflict: the webhook exists, or its group has another mode.
        """
        if mode not in {None, "shared", "keyed", "fair"}:
            raise InvalidArgument(
                f"a webhook's mode must be 'shared', 'keyed' or 'fair', not {mode!r:.40}"
            )
        place = check_start(start, "start", self._seams.now_ms())
        given = webhook_settings(url, **settings)
        credentials = webhook_credentials(headers, secret)
        request = m.CreateWebhook(
            0, *_names(topic, group), given, mode, place, self._token(), credentials
        )
        reply = await self._cluster.call(request)
        return IssuedSecret(reply.webhook, reply.secret)

    async def get(self, topic: str, group: str) -> Webhook:
        """Return a webhook's settings and status."""
        return (await self._cluster.call(m.GetWebhook(0, *_names(topic, group)))).webhook

    async def list(self, topic: str | None = None) -> builtins.list[Webhook]:
        """Return the webhooks of a topic, or of all topics, sorted by topic and group."""
        request = m.ListWebhooks(0, None if topic is None else check_name("topic", topic))
        return (await self._cluster.call(request)).webhooks

    async def update(
        self,
        topic: str,
        group: str,
        *,
        url: str | None = None,
        headers: Mapping[str, str] | None = None,
        **settings: Unpack[WebhookOptions],
    ) -> Webhook:
        """Change a webhook's URL or settings, and keep its secret and its events; see `create`.

        `headers` replaces all of the webhook's own headers. They must be given again if the new URL
        has another origin.
        """
        given = webhook_settings(url, **settings)
        credentials = webhook_credentials(headers)
        request = m.UpdateWebhook(0, *_names(topic, group), given, credentials)
        return (await self._cluster.call(request)).webhook

    async def rotate(
        self, topic: str, group: str, *, overlap: Duration = "1d", secret: str | None = None
    ) -> IssuedSecret:
        """Replace the signing secret with `secret` or a generated one.

        For the duration of `overlap`, calls are signed with the previous secret too.
        """
        overlap_ms = span_ms("overlap", overlap, MAX_DELAY_MS)
        credentials = webhook_credentials(secret=secret)
        request = m.RotateWebhook(0, *_names(topic, group), overlap_ms, self._token(), credentials)
        reply = await self._cluster.call(request)
        return IssuedSecret(reply.webhook, reply.secret)

    async def delete(self, topic: str, group: str, *, keep_group: bool = False) -> None:
        """Delete a webhook and its group. With `keep_group`, consumers can continue the group."""
        await self._cluster.delete(m.DeleteWebhook(0, *_names(topic, group), bool(keep_group)))

    def _token(self) -> bytes:
        return self._seams.random_bytes(_TOKEN_BYTES)


def _names(topic: str, group: str) -> tuple[str, str]:
    return check_name("topic", topic), check_name("group", group)
