"""Endpoints for the caller's identity and the cluster's status."""

from typing import Final

from chronosdb.node.api.access import ANONYMOUS
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Output,
)
from chronosdb.wire import messages as m

routes: Final = Routes("Cluster")


class Identity(Output):
    """The caller's user, which is null without a login, and the node's clock."""

    login_required: bool
    user: str | None
    now_ms: int


@routes.get("/whoami", public=True)
async def whoami(call: Call) -> Identity:
    """Tell whether the node requires a login, and which user the credentials belong to."""
    principal = call.session.principal
    user = None if principal is ANONYMOUS else principal.name
    return Identity(call.login_required, user, call.now_ms())


@routes.get("/cluster")
async def get_cluster(call: Call) -> m.ClusterState:
    """Get the cluster's nodes and problems."""
    return (await call.session.describe_cluster()).cluster


@routes.get("/stats")
async def get_stats(call: Call) -> m.NodeStats:
    """Get the statistics of the node or worker that serves the request."""
    return await call.session.stats()
