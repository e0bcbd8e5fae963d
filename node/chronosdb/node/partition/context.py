"""What a partition needs to know about its node and cluster before it can serve."""

from dataclasses import dataclass

from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.delivering.fork import Fork
from chronosdb.node.partition.delivering.grace import GraceRules
from chronosdb.node.partition.delivering.repeat_log import RepeatLog


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionContext:
    """The facts that higher layers give a partition when this node begins to lead it.

    No field has a default, so that a caller cannot forget one.
    """

    #: When the topic was created, or 0 if that is unknown. It helps to tell which clock is wrong.
    created_ms: int
    #: The last occasion on which the log may have lost committed records.
    fork: Fork
    #: How members keep their leases through a change of leader or a reconnect.
    grace_rules: GraceRules
    #: The splits that the topic has been through.
    ancestry: Ancestry
    #: The node's log of the jobs that will run again.
    repeat_log: RepeatLog
