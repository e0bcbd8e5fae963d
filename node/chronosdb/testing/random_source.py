"""The seeded random source for tests; the only module here that may import `random`."""

from random import Random

__all__ = ["Random"]
