"""The context of a partition that is opened without a node around it."""

from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.context import PartitionContext
from chronosdb.node.partition.delivering.fork import Fork
from chronosdb.node.partition.delivering.grace import GraceRules
from chronosdb.node.partition.delivering.repeat_log import RepeatLog


def bare_context(_identity):
    return PartitionContext(
        ancestry=Ancestry(),
        created_ms=0,
        fork=Fork(),
        grace_rules=GraceRules(),
        repeat_log=RepeatLog(),
    )
