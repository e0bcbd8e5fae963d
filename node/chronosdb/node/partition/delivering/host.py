"""The services that a dispatcher gives its groups."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from chronosdb.node.partition.delivering.dead_letter_queue import DeadLetter
from chronosdb.node.partition.delivering.failures import FailureWriter
from chronosdb.node.partition.delivering.repeats import Repeats
from chronosdb.node.partition.stored.records import Run
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.scheduling.agenda import Agenda


class Host(NamedTuple):
    """The dispatcher's services, as one group sees them."""

    partition: int
    committer: Committer
    failures: FailureWriter
    clock: Clock
    #: Returns a random number in [0, 1), for jitter.
    unit: Callable[[], float]
    #: Schedules a turn for the group. This is the only field that differs between groups.
    wake: Callable[[], None]
    on_dead_letters: Callable[[Sequence[DeadLetter]], None]
    #: Returns the parts of a range of positions that are withdrawn from all groups, or about to be.
    withdrawn: Callable[[int, int], list[Run]]
    #: Call with the wall clock's time. If the clock has stepped back, this moves the retries back
    #: too.
    correct_retries: Callable[[int], None]
    agenda: Agenda
    #: Returns this leader's epoch.
    epoch: Callable[[], int]
    #: The size limit of a record.
    record_bytes: int
    repeats: Repeats
