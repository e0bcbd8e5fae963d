"""How the client goes through the pages of a topic's partitions."""

from chronosdb.client.runtime.concurrency import PARTITIONS_AT_ONCE, each
from chronosdb.client.topics import Topics
from chronosdb.common import bulk
from chronosdb.wire.errors import Conflict


async def walk(
    topics: Topics,
    topic: str,
    step: bulk.Step,
    *,
    is_dry: bool,
    key: bytes | None = None,
    at_once: int = PARTITIONS_AT_ONCE,
) -> None:
    """Call `step` for every page of each partition that may have `key`, in `at_once` at a time.

    `step` returns the place at which its partition's next page begins, or None after the last page.

    Raises:
        Conflict: the topic was split during a dry run, which would then count some events twice.
    """

    async def finish(partition: int) -> None:
        after = await step(partition, None)
        while after is not None:
            after = await step(partition, after)

    async def visit(partitions: range) -> None:
        if is_dry and partitions.start:
            raise Conflict(f"topic {topic!r} was split during this dry run: repeat it")
        await each(finish, await topics.holding(topic, key, partitions), at_once)

    await topics.change_all(topic, visit)
