"""Endpoints that manage webhooks."""

from functools import partial
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import asdict

from chronosdb.common.arguments import span_ms, webhook_credentials, webhook_settings
from chronosdb.node.api.operations.stateless import PullMode
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import Duration, Input, Name, Time
from chronosdb.node.frontends.http.routes.groups import GROUP, group_position
from chronosdb.wire import limits
from chronosdb.wire import messages as m

routes: Final = Routes("Webhooks")

_WEBHOOK: Final = GROUP + "/webhook"
_TOKEN_BYTES: Final = 16


class _Settings(Input, kw_only=True):
    concurrency: Annotated[int, Meta(ge=1, le=limits.MAX_WEBHOOK_CONCURRENCY)] | None = None
    rate: Annotated[float, Meta(ge=0)] | None = None
    timeout: Duration | None = None
    max_attempts: Annotated[int, Meta(ge=1)] | None = None
    backoff: Duration | None = None
    backoff_max: Duration | None = None
    key_concurrency: Annotated[int, Meta(ge=0)] | None = None
    key_rate: Annotated[float, Meta(ge=0)] | None = None

    def settings(self, url: str | None) -> m.WebhookSettings:
        """Return the validated settings."""
        return webhook_settings(url, **{n: getattr(self, n) for n in _Settings.__struct_fields__})


class NewWebhook(_Settings, kw_only=True):
    """A URL, and optional settings. `mode` (default "shared") and `start` apply to a new group."""

    url: str
    mode: PullMode | None = None
    start: Time = "earliest"
    headers: dict[str, str] | None = None
    secret: str | None = None


class WebhookChange(_Settings, kw_only=True):
    """The settings to change; the others stay."""

    url: str | None = None
    headers: dict[str, str] | None = None


class Rotation(Input):
    """How long requests are also signed with the earlier secrets."""

    overlap: Duration = "1d"
    secret: str | None = None


class WebhookFilter(Input):
    """The topic whose webhooks to list. The default is all topics."""

    topic: Name | None = None


class WebhookDeletion(Input):
    """Whether the group stays."""

    keep_group: bool = False


class IssuedWebhook(m.Webhook, frozen=True, kw_only=True):
    """A webhook and its new secret, which cannot be read again."""

    secret: str


@routes.get("/webhooks")
async def list_webhooks(call: Call, query: WebhookFilter) -> m.WebhooksReply:
    """List webhooks with their status."""
    return await call.retry(call.session.list_webhooks, query.topic)


@routes.post(_WEBHOOK)
async def create_webhook(call: Call, topic: Name, group: Name, body: NewWebhook) -> IssuedWebhook:
    """Send a group's events to a URL, creating the group if necessary."""
    create = partial(
        call.session.create_webhook,
        settings=body.settings(body.url),
        credentials=webhook_credentials(body.headers, body.secret),
        mode=body.mode,
        start=group_position("start", body.start, call.now_ms()),
        token=call.random.randbytes(_TOKEN_BYTES),
    )
    return _issued(await call.retry(create, topic, group))


@routes.get(_WEBHOOK)
async def get_webhook(call: Call, topic: Name, group: Name) -> m.Webhook:
    """Get a webhook with its status."""
    return await call.retry(call.session.get_webhook, topic, group)


@routes.patch(_WEBHOOK)
async def update_webhook(call: Call, topic: Name, group: Name, body: WebhookChange) -> m.Webhook:
    """Change a webhook's URL or settings."""
    update = partial(
        call.session.update_webhook,
        settings=body.settings(body.url),
        credentials=webhook_credentials(body.headers),
    )
    return await call.retry(update, topic, group)


@routes.post(_WEBHOOK + "/rotate")
async def rotate_webhook(call: Call, topic: Name, group: Name, body: Rotation) -> IssuedWebhook:
    """Issue a new secret."""
    rotate = partial(
        call.session.rotate_webhook,
        credentials=webhook_credentials(secret=body.secret),
        overlap_ms=span_ms("overlap", body.overlap, limits.MAX_DELAY_MS),
        token=call.random.randbytes(_TOKEN_BYTES),
    )
    return _issued(await call.retry(rotate, topic, group))


@routes.delete(_WEBHOOK)
async def delete_webhook(call: Call, topic: Name, group: Name, query: WebhookDeletion) -> None:
    """Delete a webhook and its group."""
    await call.session.delete_webhook(topic, group, keep_group=query.keep_group)


def _issued(reply: m.WebhookIssued) -> IssuedWebhook:
    return IssuedWebhook(**asdict(reply.webhook), secret=reply.secret)
