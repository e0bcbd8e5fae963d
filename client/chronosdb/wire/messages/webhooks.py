"""Webhooks: groups whose member is an HTTP endpoint."""

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from chronosdb.wire.limits import (
    MAX_DELAY_MS,
    MAX_URL_CHARS,
    MAX_WEBHOOK_CONCURRENCY,
    MAX_WEBHOOK_TIMEOUT_MS,
)
from chronosdb.wire.messages.base import AdminRequest, Answer, Count, Millis, Name
from chronosdb.wire.messages.connection import Done

#: Random bytes that identify a request, so that its repetition returns the same secret.
_Token: TypeAlias = Annotated[bytes, Meta(min_length=16, max_length=64)]
_Span: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)]


class WebhookSettings(Struct, frozen=True, array_like=True):
    """The settings to give a webhook. None keeps the current value, or takes the default."""

    url: Annotated[str, Meta(max_length=MAX_URL_CHARS)] | None = None
    timeout_ms: Annotated[int, Meta(ge=1, le=MAX_WEBHOOK_TIMEOUT_MS)] | None = None
    concurrency: Annotated[int, Meta(ge=1, le=MAX_WEBHOOK_CONCURRENCY)] | None = None
    #: Calls per second; 0 removes the limit.
    rate: Annotated[float, Meta(ge=0)] | None = None
    max_attempts: Count | None = None
    backoff_ms: _Span | None = None
    backoff_max_ms: _Span | None = None
    #: The limits per key; 0 removes one.
    key_concurrency: Count | None = None
    key_rate: Annotated[float, Meta(ge=0)] | None = None

    @property
    def limits_keys(self) -> bool:
        """Whether it sets a limit per key."""
        return bool(self.key_concurrency or self.key_rate)


class WebhookCredentials(Struct, frozen=True, array_like=True):
    """What an endpoint needs to accept a call. None keeps the headers, or has a secret generated."""

    #: The webhook's own headers, which replace all earlier ones.
    headers: dict[str, str] | None = None
    secret: Annotated[str, Meta(max_length=128)] | None = None

    def __repr__(self) -> str:
        return "WebhookCredentials(...)"


class WebhookStatus(Struct, frozen=True, array_like=True):
    """What a webhook is doing. The counts start when its sender does, on `node`.

    `state` is "active", "slowed", "failing", "down", "paused", "blocked", or "unknown" if the node
    did not respond. `detail` gives the reason.
    """

    state: str
    detail: str = ""
    node: str = ""
    in_flight: Count = 0
    delivered: Count = 0
    failed: Count = 0
    last_success_ms: Millis | None = None
    last_failure_ms: Millis | None = None
    last_error: str = ""


class Webhook(Struct, frozen=True, array_like=True):
    """A webhook and the settings in force. Only an administrator of its topic sees the whole URL."""

    topic: Name
    group: Name
    url: str
    mode: str
    concurrency: Count
    rate: float | None
    timeout_ms: Count
    max_attempts: Count
    backoff_ms: Count
    backoff_max_ms: Count
    #: The user who last changed it; empty without authentication.
    owner: str
    created_ms: Millis
    rotated_ms: Millis
    #: Until this time, requests are also signed with an earlier secret.
    overlap_until_ms: Millis | None
    status: WebhookStatus
    #: The names of its own headers. Their values cannot be read.
    header_names: tuple[str, ...] = ()
    key_concurrency: Count | None = None
    key_rate: float | None = None


class WebhookReply(Answer, frozen=True, array_like=True, tag=420):
    """One webhook."""

    webhook: Webhook


class WebhookIssued(Answer, frozen=True, array_like=True, tag=421):
    """A webhook and its new secret."""

    webhook: Webhook
    secret: str

    def __repr__(self) -> str:
        return f"WebhookIssued({self.request}, {self.webhook!r})"


class WebhooksReply(Answer, frozen=True, array_like=True, tag=422):
    """Webhooks, sorted by topic and group, and whether the node allows any origin."""

    large = True

    webhooks: list[Webhook]
    enabled: bool


class CreateWebhook(AdminRequest[WebhookIssued], frozen=True, array_like=True, tag=423):
    """Create a webhook, and its group if necessary. `settings` must have a URL."""

    topic: Name
    group: Name
    settings: WebhookSettings
    mode: Literal["shared", "keyed", "fair"] | None
    start: Annotated[str, Meta(pattern=r"^(earliest|latest)\Z")] | Millis
    token: _Token
    credentials: WebhookCredentials | None = None


class UpdateWebhook(AdminRequest[WebhookReply], frozen=True, array_like=True, tag=424):
    """Change a webhook's settings."""

    topic: Name
    group: Name
    settings: WebhookSettings
    #: Only `headers` can be changed here.
    credentials: WebhookCredentials | None = None


class RotateWebhook(AdminRequest[WebhookIssued], frozen=True, array_like=True, tag=425):
    """Issue a new secret. Earlier secrets sign requests for at most `overlap_ms` more."""

    topic: Name
    group: Name
    overlap_ms: _Span
    token: _Token
    #: Only `secret` can be changed here.
    credentials: WebhookCredentials | None = None


class GetWebhook(AdminRequest[WebhookReply], frozen=True, array_like=True, tag=426):
    """Request one webhook."""

    topic: Name
    group: Name


class ListWebhooks(AdminRequest[WebhooksReply], frozen=True, array_like=True, tag=427):
    """Request the webhooks of one topic, or of all.

    When one node asks another, the response has only the webhooks that the other node sends.
    """

    topic: Name | None


class DeleteWebhook(AdminRequest[Done], frozen=True, array_like=True, tag=428):
    """Delete a webhook and, unless `keep_group`, its group."""

    topic: Name
    group: Name
    keep_group: bool
