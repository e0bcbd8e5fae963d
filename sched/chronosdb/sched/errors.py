"""Errors for invalid external data. Programming errors fail an assertion instead."""


class SchedError(ValueError):
    """The base class of all `chronosdb.sched` errors."""


class PolicyError(SchedError):
    """A retry policy's settings are out of range or contradict each other."""


class CorruptStateError(SchedError):
    """Checkpointed state, such as a cursor, is invalid and must be rebuilt from the log."""


class RecurrenceError(SchedError):
    """A recurrence rule has an invalid cron expression, time zone or other setting."""
