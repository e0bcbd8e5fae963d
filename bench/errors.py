"""The benchmark error type."""

from __future__ import annotations


class BenchError(Exception):
    """A measurement failed or would be invalid."""
