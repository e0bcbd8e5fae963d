"""The hash by which a partition's log knows a group member. A new leader has no other name for it."""

from hashlib import blake2b


def entry_of(member: str) -> int:
    """Return the roster entry of a member that can resume its leases."""
    digest = blake2b(member.encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little", signed=True)


def tag_of(entry: int) -> str:
    """Format an entry as workers and nodes print it."""
    return entry.to_bytes(8, "little", signed=True).hex()
