"""The random number interface used for nonces, directory ids and jitter."""

from typing import Protocol


class RandomSource(Protocol):
    """The subset of `random.Random` that a node uses."""

    def random(self) -> float:
        """Return a random float in [0.0, 1.0)."""
        ...

    def getrandbits(self, k: int, /) -> int:
        """Return an integer with `k` random bits."""
        ...

    def randbytes(self, n: int) -> bytes:
        """Return `n` random bytes, cryptographically secure except in tests."""
        ...
