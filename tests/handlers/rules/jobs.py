"""A typed task's job is one thing for its whole life (I47), and its ending reaches its callers."""

from collections import Counter
from math import inf

from tests.handlers.history import Judged
from tests.handlers.job_log import GONE, UNFINISHED
from tests.handlers.periods import overlap
from tests.handlers.programs import RECOVERY_S

#: What a call takes at most while nothing is wrong.
_SLACK_S = 2
_SPENT = ("cancelled", "failed", "purged", "retried")
#: The steps that can keep a worker's or a caller's message from its leader.
_FAULTS = ("cut", "kill_consumer", "deploy", "freeze_consumer", "split", "transfer")


class Life:
    """All that was observed of one stored job."""

    def __init__(self, program, history, send):
        log = history.jobs
        number = send.number
        self.history = history
        self.log = log
        self.send = send
        self.retention_s = program.settings.get("retention_ms", inf) / 1000
        self.starts = [one for one in log.starts if one.number == number]
        self.sights = [one for one in log.sights if one.number == number]
        self.endings = [one for one in self.sights if one.state not in {*UNFINISHED, GONE}]
        #: The other sends under its id that may have stored a job.
        self.rivals = [
            one
            for one in log.sends.values()
            if one.id == send.id and one is not send and one.outcome in {"", "stored"}
        ]

    @property
    def state(self):
        """Its state when the program ends."""
        return [one.state for one in self.sights if not one.is_wait][-1]

    def requests(self, verb, begin_s=0, end_s=inf):
        """Return the requests that may have acted on it within a period."""
        return [
            one
            for one in self.log.requests
            if one.verb == verb and one.target in {self.send.number, self.send.id}
            if one.begin_s <= end_s and one.end_s >= begin_s
        ]

    def unfinished_until_s(self):
        """Return a time that is not after its last end."""
        times = [one.begin_s for one in self.sights if one.state in UNFINISHED]
        results = {one.result for one in self.endings} - {None}
        times += [one.end_s for one in self.starts if one.result in results]
        return max([self.send.begin_s, *times])

    def is_disturbed(self, begin_s, end_s):
        periods = [*self.history.periods_of(*_FAULTS), *(one[1:] for one in self.history.outages)]
        return any(overlap([one], begin_s - RECOVERY_S, end_s) for one in periods)


def lives(program, history):
    followed = dict.fromkeys(one.number for one in history.jobs.sights if not one.is_wait)
    return [Life(program, history, history.jobs.sends[number]) for number in followed]


def endings_stay(job):
    """What a caller has seen stays, unless somebody runs a failed job again or purges it."""
    for first in job.endings:
        for later in (one for one in job.sights if one.begin_s > first.end_s):
            if later.state == GONE or (later.state, later.result) == (first.state, first.result):
                continue
            between = first.begin_s, later.end_s
            is_purged = later.state == "purged" and job.requests("purge", *between)
            if not (first.state == "failed" and (is_purged or job.requests("rerun", *between))):
                yield f"was {first}, and then {later}"
                return
    yield Judged(bool(job.endings))


def endings_have_causes(job):
    """A success has the result of one of its calls, and only its own handle or a replace cancels it."""
    for sight in job.endings:
        results = {one.result for one in job.starts if one.end_s <= sight.end_s} - {None}
        replaces = [one for one in job.rivals if one.reuse == "replace"]
        causes = {
            "succeeded": sight.result in results,
            "failed": job.starts or job.is_disturbed(0, sight.end_s),
            "purged": job.requests("purge", 0, sight.end_s),
            "retried": job.requests("rerun", 0, sight.end_s)
            and any(one.end_s >= job.send.begin_s for one in job.rivals),
            "cancelled": job.requests("cancel", 0, sight.end_s)
            or any(
                one.begin_s <= sight.end_s and one.end_s >= job.send.begin_s for one in replaces
            ),
        }
        if not causes.get(sight.state):
            yield f"has no cause for {sight}"
            return
    yield Judged(bool(job.endings))


def cancels_end_jobs(job):
    """Only a call that had begun, and that returns before it is told to stop, outlasts a cancel."""
    for cancel in (one for one in job.requests("cancel") if one.has_acted):
        yield Judged(1)
        later = [one for one in job.endings if one.begin_s > cancel.end_s]
        begun = {one.result for one in job.starts if one.begin_s <= cancel.end_s} - {None}
        if wrong := [one for one in later if one.state != "cancelled" and one.result not in begun]:
            yield f"was cancelled at {cancel.end_s:.3f}, and then {wrong[0]}"


def replaces_reach_waiting_jobs(job):
    """A job that was sent before a replace does not have its first start after that."""
    for rival in (one for one in job.rivals if one.reuse == "replace"):
        if job.send.end_s < rival.begin_s and not job.is_disturbed(job.send.begin_s, rival.end_s):
            yield Judged(1)
            if job.starts and job.starts[0].begin_s > rival.end_s + _SLACK_S:
                yield f"was replaced at {rival.end_s:.3f}, but has started afterwards"


def jobs_are_kept(job):
    """Its id, status and result last for the retention period after its end."""
    until_s = job.unfinished_until_s() + job.retention_s
    yield Judged(job.retention_s < inf)
    if gone := [one for one in job.sights if one.state == GONE and one.end_s < until_s]:
        yield f"must be kept until {until_s:.3f}, but there is {gone[0]}"
    if {one.state for one in job.endings} != {"succeeded"} or job.requests("rerun"):
        return
    later = [one for one in job.rivals if one.end_s >= job.send.begin_s]
    if later and all(later[0].end_s < one.begin_s for one in later[1:]):
        rival = later[0]
        if not rival.reuse and job.send.end_s < rival.begin_s and rival.end_s < until_s:
            yield f"must keep its id until {until_s:.3f}, but job {rival.number} has taken it"


def reruns_continue_jobs(job):
    """A job keeps its offset, and its attempts go on counting after a failure that was seen."""
    if len({one.offset for one in job.starts}) > 1:
        yield f"has had the offsets {[one.offset for one in job.starts]}"
    for failure in (one for one in job.endings if one.state == "failed"):
        before = [one.attempt for one in job.starts if one.end_s <= failure.begin_s]
        after = [one.attempt for one in job.starts if one.begin_s > failure.end_s]
        if before and after and not job.is_disturbed(job.send.begin_s, failure.end_s):
            yield Judged(1)
            if min(after) <= max(before):
                yield f"has had the attempts {before}, and after its failure {after}"
                return


def later_sends_supersede(job):
    """A failed job does not run again once a later job has its id."""
    for rival in (one for one in job.rivals if one.outcome == "stored"):
        seen = [one for one in job.endings if one.state == "failed" and one.end_s < rival.begin_s]
        if seen and not job.requests("rerun", seen[-1].begin_s, rival.end_s):
            yield Judged(1)
            until_s = rival.begin_s + job.retention_s
            if any(rival.end_s < one.begin_s < until_s for one in job.starts):
                yield f"has run again, although job {rival.number} had taken its id"


def jobs_end(job):
    """Every job ends, and soon after its task has returned, even on a full disk (I16)."""
    yield Judged(1)
    if job.state in UNFINISHED:
        yield f"is {job.state} in the end"
    for start in (one for one in job.starts if one.result):
        late = [one for one in job.sights if one.begin_s > start.end_s + _SLACK_S]
        is_late = late and late[0].state in UNFINISHED
        if not is_late or job.is_disturbed(start.begin_s, late[0].end_s):
            continue
        full = job.history.periods_of("fill_disk") if start.has_effects else []
        if not any(overlap([one], start.end_s, late[0].end_s) for one in full):
            yield f"has returned at {start.end_s:.3f}, but there is {late[0]}"


def waiters_learn_of_endings(job):
    """A waiter returns soon after another call has seen an ending that stays (I31)."""
    final = [one for one in job.endings if one.state != "failed" and not one.is_wait]
    if not final:
        return
    yield Judged(1)
    until_s = final[0].end_s + RECOVERY_S
    for _, begin_s, end_s in job.history.outages:
        if final[0].begin_s - RECOVERY_S < begin_s < until_s:
            until_s = max(until_s, end_s + RECOVERY_S)
    if not any(one.is_wait and one.end_s <= until_s for one in job.sights):
        yield f"is still awaited at {until_s:.3f}, after {final[0]}"


def hooks_see_open_failures(job):
    """The hook is called for a failed job, and not once that has been run again."""
    calls_s = [at_s for number, at_s in job.log.hooks if number == job.send.number]
    if job.state == "failed":
        yield Judged(1)
        if not calls_s:
            yield "has failed, but its hook was not called"
    reruns = job.requests("rerun")
    if job.state == "succeeded" and calls_s and reruns:
        yield Judged(1)
        last_s = max(one.end_s for one in reruns)
        if calls_s[-1] > last_s + _SLACK_S and not job.is_disturbed(last_s, calls_s[-1]):
            yield f"was run again at {last_s:.3f}, but its hook was called at {calls_s[-1]:.3f}"


def lists_have_jobs_once(job):
    number = job.send.number
    counts = {name: Counter(numbers)[number] for name, numbers in job.log.listed.items()}
    is_failed = job.state == "failed"
    allowed = {
        "replay": {0, 1} if job.state in {GONE, "cancelled"} or job.retention_s < inf else {1},
        "failed": {0, 1} if job.state == GONE else {is_failed},
        "dead letters": {0, 1} if job.state == GONE else {is_failed},
        "receipts": {0, 1} if job.state in {GONE, "succeeded"} else {0},
    }
    yield Judged(bool(counts))
    for name, count in counts.items():
        if count not in allowed[name]:
            yield f"is {job.state}, and {count} times in the {name}"


def spent_ids_are_free(job):
    """A send is not refused for an id whose only job is cancelled or has failed."""
    for send in job.log.sends.values():
        if send.id != job.send.id or send.outcome != "conflict":
            continue
        is_only = all(
            one.end_s < job.send.begin_s or one.begin_s > send.end_s for one in job.rivals
        )
        spent = [one for one in job.endings if one.state in _SPENT and one.end_s < send.begin_s]
        if is_only and spent and not job.requests("rerun", spent[-1].begin_s, send.end_s):
            yield f"is {spent[-1].state}, but its id was refused at {send.end_s:.3f}"
    yield Judged(any(one.state in _SPENT for one in job.endings))


RULES = (
    endings_stay,
    endings_have_causes,
    cancels_end_jobs,
    replaces_reach_waiting_jobs,
    jobs_are_kept,
    reruns_continue_jobs,
    later_sends_supersede,
    jobs_end,
    waiters_learn_of_endings,
    hooks_see_open_failures,
    lists_have_jobs_once,
    spent_ids_are_free,
)
