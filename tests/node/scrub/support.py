"""Helpers for the scrub's tests: a filled topic, its files, and the node's reports."""

from chronosdb.node.scrub.progress import load_progress
from tests.support.in_process import DATA_DIR

SCRUB = {"scrub_rate_bytes": 4 << 20, "scrub_interval_ms": 1000, "segment_bytes": 32 * 1024}
EVENTS = 40


async def fill(db):
    """Publish events that fill two segments and a part of a third, due a minute apart."""
    await db.create_topic("t")
    for n in range(EVENTS):
        await db.publish("t", b"x" * 1900, message_id=f"e{n}", after=3600 + 60 * n)


def segments(node):
    """List the segment files of the topic."""
    files = [path for path in node.disk.files() if path.startswith(f"{DATA_DIR}/partitions/1-0/")]
    return [path for path in files if path.endswith(".log")]


def progress(node):
    return load_progress(node.disk, f"{DATA_DIR}/scrub")


async def corruption(db):
    """List the corrupt logs that `cluster status` reports."""
    return [one for one in (await db.cluster.status()).problems if one.kind == "corrupt_log"]
