"""Operations for Kafka clients, which track their own position in a partition's fire order.

They have no native request, so the schemas of their arguments are defined here.
"""

from __future__ import annotations

from dataclasses import replace

from chronosdb.node.api.access import Action
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_session
from chronosdb.node.api.routes import Routes
from chronosdb.wire import messages as m


class _Names(m.Message, frozen=True):
    names: list[str] | None


class PositionOperations(BaseSession):
    """The `Session` methods that find partition leaders and address events by position."""

    @operation(Action.DESCRIBE, on_session, _Names)
    async def describe_routes(self, names: list[str] | None) -> Routes:
        """Return the nodes' Kafka addresses, and the visible topics among `names` (None: all)."""
        routes = await self._backend.routes.find(names)
        return replace(
            routes, topics=[t for t in routes.topics if self._may_describe_topic(t.name)]
        )
