"""What the topic must and may hold at a given time, judging by the calls that were made.

A call takes effect at some moment between its start and its return, and one that has failed may
take effect at any later moment. A restore may undo whatever ended after its backup began.
"""

from collections import defaultdict
from math import inf

from tests.handlers.programs import RECOVERY_S, TIMER_S


class Ledger:
    def __init__(self, program, history):
        self._program = program
        self._history = history
        self._celery_lives = [one for one in history.lives if one.plan.kind == "celery"]
        self._changes = defaultdict(list)
        for change in history.changes:
            self._changes[change.target].append(change)

    def is_kept(self, called_s, returned_s, by_s=inf):
        """Tell whether a call has returned, and no restore until `by_s` can have undone it."""
        return returned_s < inf and not any(
            begin_s <= by_s and backup_s <= returned_s and called_s <= end_s
            for backup_s, begin_s, end_s in self._history.restores
        )

    def possible_changes(self, job, by_s, *kinds):
        """Return the changes of these kinds that may have reached a job until `by_s`."""
        publish = self._history.publishes[job]
        own = self._changes[job] + ([] if job.is_side else self._changes[job.key])
        return [
            one
            for one in own
            if one.kind in kinds and one.called_s <= by_s and publish.called_s <= one.returned_s
        ]

    def certain_changes(self, job, by_s, *kinds):
        """Return the changes of these kinds that have reached a job until `by_s`, for good."""
        acked_s = self._history.publishes[job].acked_s
        return [
            one
            for one in self.possible_changes(job, by_s, *kinds)
            if acked_s <= one.called_s and one.returned_s <= by_s and one.outcome
            if self.is_kept(one.called_s, one.returned_s)
        ]

    def stops(self, job):
        """Return the acknowledged stops that have reached a job, for good."""
        return [one for one in self.certain_changes(job, inf, "cancel") if one.stops]

    def is_erased(self, job, by_s):
        return bool(self.certain_changes(job, by_s, "erase"))

    def may_be_stored_again(self, job):
        """Tell whether a job's payload may rightly be in the topic more than once.

        Undoing a cancel stores an event anew, and so does a revocation. A Celery worker that stops
        sends again what it has acked and not started. So does one that reconnects after a restore.
        """
        has_left = any(one.left_s < self._history.end_s for one in self._celery_lives)
        called_s = self._history.publishes[job].called_s
        may_reconnect = bool(self._celery_lives) and any(
            called_s <= end_s + RECOVERY_S for *_, end_s in self._history.restores
        )
        return has_left or may_reconnect or bool(self.possible_changes(job, inf, "undo", "revoke"))

    def lost_by_kills(self, group):
        """Return how many jobs may have been acked, and then lost by a kill before they started."""
        killed = [one.plan for one in self._history.lives if one.group is group and one.was_killed]
        return sum(one.concurrency for one in killed if one.acks_early)

    def must_store(self, job, begin_s, end_s):
        publish = self._history.publishes[job]
        is_acked = publish.acked_s <= begin_s and self.is_kept(
            publish.called_s, publish.acked_s, end_s
        )
        return is_acked and not self.possible_changes(job, end_s, "erase")

    def may_store(self, job, begin_s, end_s):
        return self._history.publishes[job].called_s <= end_s and not self.is_erased(job, begin_s)

    def must_be_pending(self, job, begin_s, end_s):
        undoing = self.possible_changes(job, end_s, "undo")
        return (
            job.after_s >= TIMER_S
            and self.must_store(job, begin_s, end_s)
            and not self.possible_changes(job, end_s, "cancel", "reschedule")
            and undoing == self.certain_changes(job, begin_s, "undo")
        )

    def may_be_pending(self, job, begin_s, end_s):
        """Tell whether a job may be pending, unless it has started by `begin_s`."""
        is_cancelled = self.certain_changes(job, begin_s, "cancel")
        return self.may_store(job, begin_s, end_s) and not is_cancelled

    def may_be_withheld(self, job):
        """Tell whether a job may rightly never start."""
        cancels = self.possible_changes(job, inf, "cancel", "revoke")
        moves = self.certain_changes(job, inf, "reschedule")
        return (
            not self.must_store(job, inf, inf)
            or any(one.outcome != "already_fired" for one in cancels)
            or (job.after_s >= TIMER_S and not moves)
        )

    def owed_to(self, group):
        """Return the jobs that a group must handle, except for those that can expire."""
        topics = self._program.topics_of(group)
        return {
            job
            for job in self._history.publishes
            if self._program.topic_of(job) in topics
            if job.expires_s is None and not self.may_be_withheld(job)
        }
