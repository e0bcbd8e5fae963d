"""A Celery broker: `app.conf.broker_url = "chronos://host:9000"`. See docs/integrations.md.

kombu has no entry point for transports, but it imports those of serializers when it starts. One of
them names this module, so the URL scheme needs no import in the application. Every program that
uses kombu therefore imports this module, which must stay light.
"""

from __future__ import annotations

from typing import Final

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["chronos"] = "chronosdb.contrib.celery.transport:Transport"

#: The entry point's value: a serializer that has no encoder and no decoder.
NO_SERIALIZER: Final = (None, None, "application/x-chronosdb-none", "binary")
