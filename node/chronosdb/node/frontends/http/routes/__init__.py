"""The endpoints of the JSON API, one module per subject."""

from typing import Final

from chronosdb.node.frontends.http.routes import (
    cluster,
    consuming,
    dead_letters,
    erasure,
    events,
    groups,
    pending,
    publishing,
    replay,
    reports,
    schedules,
    stories,
    tasks,
    timeline,
    topics,
    webhooks,
)

_MODULES: Final = (
    topics,
    publishing,
    events,
    pending,
    replay,
    tasks,
    erasure,
    consuming,
    reports,
    groups,
    stories,
    dead_letters,
    schedules,
    webhooks,
    cluster,
    timeline,
)
ENDPOINTS: Final = [endpoint for module in _MODULES for endpoint in module.routes.endpoints]
