"""Find event keys that route to a chosen partition."""

from itertools import count

from chronosdb.wire.routing import partition_for


def key_of(partition: int, partitions: int) -> bytes:
    """Return a fixed key that routes to `partition` out of `partitions`."""
    return next(
        key
        for key in (b"p%d" % n for n in count())
        if partition_for(key, b"", partitions) == partition
    )
