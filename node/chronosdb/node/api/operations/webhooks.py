"""Operations that manage webhooks."""

from msgspec.structs import replace

from chronosdb.node.api.access import ANONYMOUS, Action, Kind, Needs, Permission, Resource
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_group, on_session
from chronosdb.node.api.webhooks.targets import Key
from chronosdb.node.configuration.origins import split_url
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.wire import messages as m


def _consume(_: object, topic: str, group: str, **_kwargs: object) -> Needs:
    """Return the permission to receive the group's events, as the endpoint does."""
    return (Permission(Action.CONSUME, Resource(Kind.GROUP, topic, group)),)


class WebhookOperations(BaseSession):
    """The `Session` methods that manage webhooks."""

    @operation(Action.ADMINISTER, on_group, m.CreateWebhook, _consume)
    async def create_webhook(
        self,
        topic: str,
        group: str,
        *,
        settings: m.WebhookSettings,
        mode: str | None = None,
        start: str | int = "earliest",
        token: bytes,
        credentials: m.WebhookCredentials | None = None,
    ) -> m.WebhookIssued:
        """Create a webhook and issue its secret. Calls with the same `token` get the same one."""
        return await self._backend.webhooks.create(
            (topic, group),
            settings,
            mode=mode,
            start=start,
            token=token,
            owner=self._owner,
            credentials=credentials,
        )

    @operation(Action.ADMINISTER, on_group, m.UpdateWebhook, _consume)
    async def update_webhook(
        self,
        topic: str,
        group: str,
        *,
        settings: m.WebhookSettings,
        credentials: m.WebhookCredentials | None = None,
    ) -> m.Webhook:
        """Change those of a webhook's settings that are not None."""
        return await self._backend.webhooks.update(
            (topic, group), settings, self._owner, credentials
        )

    @operation(Action.ADMINISTER, on_group, m.RotateWebhook, _consume)
    async def rotate_webhook(
        self,
        topic: str,
        group: str,
        *,
        overlap_ms: int,
        token: bytes,
        credentials: m.WebhookCredentials | None = None,
    ) -> m.WebhookIssued:
        """Issue a new secret. Calls with the same `token` get the same one."""
        return await self._backend.webhooks.rotate((topic, group), overlap_ms, token, credentials)

    @operation(Action.ADMINISTER, on_group, m.DeleteWebhook)
    async def delete_webhook(self, topic: str, group: str, *, keep_group: bool = False) -> None:
        """Delete a webhook and, unless `keep_group`, its group."""
        await self._open(topic)
        await self._backend.webhooks.delete((topic, group), keep_group=keep_group)

    @operation(Action.DESCRIBE, on_group, m.GetWebhook)
    async def get_webhook(self, topic: str, group: str) -> m.Webhook:
        """Return a webhook with its status."""
        return self._visible(await self._backend.webhooks.get((topic, group)))

    @operation(Action.DESCRIBE, on_session, m.ListWebhooks)
    async def list_webhooks(self, topic: str | None = None) -> m.WebhooksReply:
        """Return the webhooks that the caller may describe, of one topic or of all."""

        def is_wanted(key: Key) -> bool:
            return topic in {None, key[0]} and self._may(Action.DESCRIBE, Kind.GROUP, *key)

        webhooks = self._backend.webhooks
        found = list(map(self._visible, await webhooks.select(is_wanted)))
        return m.WebhooksReply(NO_REQUEST, found, webhooks.targets.destinations.enabled)

    @property
    def _owner(self) -> str:
        return "" if self.principal is ANONYMOUS else self.principal.name

    def _visible(self, webhook: m.Webhook) -> m.Webhook:
        """Hide the path and query, which may hold a token, from all but administrators."""
        if self._may(Action.ADMINISTER, Kind.GROUP, webhook.topic, webhook.group):
            return webhook
        return replace(webhook, url=f"{split_url(webhook.url)[0]}/...")
