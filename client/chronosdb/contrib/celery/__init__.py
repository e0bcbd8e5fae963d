"""A Celery broker: `app.conf.broker_url = "chronos://host:9000"`. See docs/integrations.md.

kombu has no entry point for transports, but it imports those of serializers when it starts. One of
them names this module, so the URL scheme needs no import in the application. Every program that
uses kombu therefore imports this module, which must stay light.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["chronos"] = "chronosdb.contrib.celery.transport:Transport"

#: The entry point's value: a serializer that has no encoder and no decoder.
NO_SERIALIZER: Final = (None, None, "application/x-chronosdb-none", "binary")


def __getattr__(name: str) -> Any:
    """Import `Scheduler` and `through_outbox` on first use."""
    if name == "Scheduler":
        return import_module("chronosdb.contrib.celery.beat").Scheduler
    if name == "through_outbox":
        return import_module("chronosdb.contrib.celery.transactional").through_outbox
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
