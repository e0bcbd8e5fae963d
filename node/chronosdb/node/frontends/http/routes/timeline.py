"""The endpoints behind the dashboard's first screen."""

from typing import Final

from chronosdb.node.api.operations.cluster import History
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import Input, Name
from chronosdb.wire import messages as m

routes: Final = Routes("Cluster")


class TimelineQuery(Input):
    """One topic. The default is every topic that the caller may describe."""

    topic: Name | None = None


@routes.get("/timeline")
async def get_timeline(call: Call, query: TimelineQuery) -> m.Timeline:
    """Get the cluster's pending events by topic and due time, and its recent lateness.

    The figures come from counters, and are up to two seconds old. The list of topics is current.
    """
    return await call.session.timeline(query.topic)


@routes.get("/history")
async def get_history(call: Call, query: TimelineQuery) -> History:
    """Get the last hour's rates, failures and lateness. A node's share is lost when it restarts."""
    return await call.session.history(query.topic)
