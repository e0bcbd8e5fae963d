"""What the caller of a typed task can observe of its jobs (I47). Times are in hours.

A job is one object here for its whole life, whatever its id comes to mean.
"""

from dataclasses import dataclass, field

RETENTION = 2.5
#: The delay of a delayed job, and that of every retry.
DELAY = 0.5
MAX_ATTEMPTS = 2
UNFINISHED = ("waiting", "running", "retrying")
#: A job in one of these states gives its id up to the next send.
_SPENT = ("cancelled", "failed", "purged", "retried")


@dataclass(eq=False)
class Job:
    id: str
    #: Its argument. Jobs that were sent with the same call have the same one.
    number: int
    is_delayed: bool
    #: When it may start next.
    due: float
    state: str = "waiting"
    has_fired: bool = False
    #: The number of its latest attempt, and how many have failed since it was sent or run again.
    attempt: int = 0
    failures: int = 0
    result: str | None = None
    ended: float | None = None
    #: After a second loss, the node would suspect it of crashing its workers.
    has_lost_lease: bool = False
    #: Whether it has a dead letter that the hook has not seen.
    awaits_hook: bool = False

    @property
    def has_ended(self):
        return self.state not in UNFINISHED

    def result_of(self, attempt):
        return f"{self.number} from attempt {attempt}"


@dataclass
class JobModel:
    now: float = 0
    jobs: list[Job] = field(default_factory=list)
    #: The numbers of the transactions' jobs that have found their ids taken. They are dead letters.
    undelivered: list[int] = field(default_factory=list)

    def named(self, name):
        return [job for job in self.jobs if job.id == name]

    def may_be_gone(self, job):
        """Tell whether a job has ended more than the retention period ago."""
        return job.has_ended and self.now > job.ended + RETENTION

    def in_state(self, state):
        return [job for job in self.jobs if job.state == state]

    # ---- callers -----------------------------------------------------------------------------

    def answers_to_send(self, name, number, reuse):
        """Return what a send may do: "stored", "conflict", or each job that it may return."""
        earlier = self.named(name)
        if reuse == "keep":
            return set(self._unstarted(name)) or {"stored"}
        if reuse == "replace" or not earlier or earlier[-1].state in _SPENT:
            return {"stored"}
        holder = earlier[-1]
        answer = holder if holder.number == number else "conflict"
        return {answer, "stored"} if self.may_be_gone(holder) else {answer}

    def store(self, name, number, reuse, *, is_delayed):
        for job in self._unstarted(name) if reuse == "replace" else ():
            self._end(job, "cancelled")
        job = Job(name, number, is_delayed, self.now + DELAY * is_delayed, has_fired=not is_delayed)
        self.jobs.append(job)
        return job

    def cancel(self, job, *, running):
        """Cancel one job and no other. Return whether that has ended it."""
        if job.has_ended or (job.state == "running" and not running):
            return False
        self._end(job, "cancelled")
        return True

    def _unstarted(self, name):
        return [job for job in self.named(name) if job.state in {"waiting", "retrying"}]

    # ---- workers -----------------------------------------------------------------------------

    def start(self):
        """Start every job that is due, and return them."""
        due = [one for one in self.jobs if one.state in {"waiting", "retrying"}]
        due = [one for one in due if one.due <= self.now]
        for job in due:
            job.state = "running"
            job.attempt += 1
        return due

    def lose_leases(self):
        """The running attempts go on, but their jobs are started again."""
        for job in self.in_state("running"):
            job.state = "waiting"
            job.has_lost_lease = True

    def finish(self, job, attempt, how):
        """End an attempt. One that has lost its lease can only succeed, and not in a transaction."""
        has_lease = job.state == "running" and attempt == job.attempt
        if job.has_ended or not (has_lease or how == "succeed"):
            return
        if how in {"succeed", "commit"}:
            self._end(job, "succeeded")
            job.result = job.result_of(attempt)
            return
        job.failures += 1
        if how == "reject" or job.failures == MAX_ATTEMPTS:
            self._end(job, "failed")
            job.awaits_hook = True
        else:
            job.state = "retrying"
            job.due = self.now + DELAY

    def call_hooks(self):
        """Return the jobs for which the hook must be called now, and those for which it may be."""
        unseen = [job for job in self.jobs if job.awaits_hook]
        for job in unseen:
            job.awaits_hook = False
        sure = [job for job in unseen if job.state == "failed" and not self.may_be_gone(job)]
        return sure, unseen

    # ---- operators and time ------------------------------------------------------------------

    def rerun(self, job):
        """Continue a failed job. Its attempts go on counting, and it may fail as often as before."""
        job.state = "retrying"
        job.due = self.now
        job.failures = 0
        job.ended = None
        job.awaits_hook = False

    def supersede(self, job):
        """End a failed job that is not run again, because its id has a later one."""
        job.state = "retried"

    def purge(self, job):
        job.state = "purged"

    def advance(self, hours):
        self.now += hours
        for job in self.jobs:
            job.has_fired |= job.state == "waiting" and job.due <= self.now

    def _end(self, job, state):
        job.state = state
        job.ended = self.now
