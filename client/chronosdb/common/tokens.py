"""Generation and hashing of authentication tokens."""

from collections.abc import Callable
from hashlib import sha256


def new_token(random_bytes: Callable[[int], bytes]) -> str:
    """Generate a token of 256 random bits, with a prefix that secret scanners can match."""
    return f"chr_{random_bytes(32).hex()}"


def hash_token(token: str) -> bytes:
    """Return the hash under which a token is stored. Random tokens need no salt or stretching."""
    return sha256(token.strip().encode(errors="replace")).digest()
