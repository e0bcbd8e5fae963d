"""The benchmark error type."""


class BenchError(Exception):
    """A measurement failed or would be invalid."""
