"""Finds the keyed and fair groups whose look-ahead is exhausted on this node."""

from collections import defaultdict

from chronosdb.node.broker.broker import Broker
from chronosdb.node.health.report import abbreviated
from chronosdb.node.runtime.scheduling.yielder import Yielder
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import ProblemKind


async def look_ahead_problems(broker: Broker) -> list[Problem]:
    """Return a problem for each group in which events wait behind the backlog of other keys."""
    found = defaultdict[tuple[str, str], list[str]](list)
    yielder = Yielder()
    for partition in broker.open_partitions():
        for group in partition.deliveries.exhausted_groups():
            found[partition.id.topic, group].append(str(partition.id.partition))
        await yielder.step()
    return [
        ProblemKind.LOOK_AHEAD_FULL.problem(
            f"the look-ahead of group {group} of topic {topic} is full in partition"
            f" {abbreviated(partitions)}, so later events wait whatever their key; add consumers,"
            f" or look for failing keys with `chronos group show {topic} {group}`",
            topic=topic,
            group=group,
        )
        for (topic, group), partitions in found.items()
    ]
