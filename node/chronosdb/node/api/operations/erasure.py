"""Operations that erase a key's events."""

from msgspec.structs import replace

from chronosdb.node.api.access import Action
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_topic
from chronosdb.wire import messages as m
from chronosdb.wire.messages.erasure import ErasePlace


class ErasureOperations(BaseSession):
    """The `Session` methods for erasure."""

    @operation(Action.ADMINISTER, on_topic, m.Erase)
    async def erase(
        self,
        topic: str,
        key: bytes,
        *,
        after: ErasePlace | None = None,
        dry_run: bool = False,
        token: bytes = b"",
    ) -> m.Erased:
        """Erase some of a key's events and dead letters; pass the result's `next` to continue."""
        return await self._backend.eraser.erase(topic, key, after, dry_run=dry_run, token=token)

    @operation(Action.DESCRIBE, on_topic, m.DescribeErasure)
    async def describe_erasure(self, topic: str) -> m.ErasureReply:
        """Tell whether the bytes of a topic's erased events have left every replica's files."""
        reply = await self._backend.eraser.describe(topic)
        status = reply.status
        shown = [one for one in status.replicas if self._may_describe_topic(one.topic)]
        return replace(reply, status=replace(status, replicas=shown))
