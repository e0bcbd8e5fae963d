"""The services that a dispatcher gives its groups."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from chronosdb.node.partition.delivering.dead_letter_queue import DeadLetter
from chronosdb.node.partition.delivering.failures import FailureWriter
from chronosdb.node.partition.stored.records import Run
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.runtime.agenda import Agenda
from chronosdb.node.runtime.clock import Clock


class Host(NamedTuple):
    """What the groups of a partition share."""

    partition: int
    committer: Committer
    failures: FailureWriter
    clock: Clock
    #: Returns a random number in [0, 1), for jitter.
    unit: Callable[[], float]
    #: Gives the group a turn. Only this differs between the groups.
    wake: Callable[[], None]
    on_dead_letters: Callable[[Sequence[DeadLetter]], None]
    #: Returns the parts of a range of positions that no group receives, durably or very soon.
    withdrawn: Callable[[int, int], list[Run]]
    #: Takes the wall clock's time. If that has stepped back, moves the retries and logs them.
    correct_retries: Callable[[int], None]
    agenda: Agenda
    #: Returns this leader's epoch.
    epoch: Callable[[], int]
    #: The size limit of a record.
    record_bytes: int
