"""The seeded random source for tests; the only module here that may import `random`."""

from __future__ import annotations

from random import Random

__all__ = ["Random"]
