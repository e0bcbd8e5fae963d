"""OpenTelemetry spans for publishes and handlers: call `instrument()` once at start."""

from chronosdb.contrib.otel.tracing import instrument, uninstrument

__all__ = ["instrument", "uninstrument"]
