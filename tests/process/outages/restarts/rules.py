"""The rules of I44: a planned restart repeats no job, spends no attempt, and leaves no stored
request unanswered. In a cluster, it fails no request."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from tests.process.outages.records import Request, Start

CONSUMERS: Final = ("python", "typescript", "http", "celery", "django", "webhook", "kafka")
#: The default timeout of the Python client, which Celery and Django use.
_TIMEOUT_MS: Final = 10_000


class Restart(NamedTuple):
    """A node's SIGTERM, its exit, and the first 200 from its `/in-sync`."""

    node: str
    signalled_ms: int
    exited_ms: int
    in_sync_ms: int
    exit_code: int


@dataclass(frozen=True)
class History:
    """What the applications and the nodes say of a run. A job's id begins with its consumer."""

    is_cluster: bool
    restarts: list[Restart]
    requests: list[Request]
    starts: list[Start]
    #: How many events hold each job.
    stored: Counter[str]
    #: The publish that took longest, by partition.
    slowest: dict[str, Request]

    def when(self, at_ms: int) -> str:
        """Describe a time by the restart that it follows."""
        earlier = [one for one in self.restarts if one.signalled_ms <= at_ms]
        restart = earlier[-1] if earlier else self.restarts[0]
        return f"at {restart.node}'s SIGTERM {(at_ms - restart.signalled_ms) / 1000:+.2f} s"


class Breach(NamedTuple):
    """A broken rule, whom it hit, and the evidence."""

    rule: str
    who: str
    evidence: str


def judge(history: History, max_pause_s: float | None = None) -> list[Breach]:
    """Return all breaches."""
    return [
        *_of_requests(history),
        *_of_jobs(history),
        *_of_starts(history),
        *_of_nodes(history),
        *_of_idleness(history),
        *(() if max_pause_s is None else _of_pauses(history, max_pause_s)),
    ]


def summarize(breaches: Iterable[Breach]) -> Iterator[str]:
    """Yield a line for each rule and victim, with the first evidence."""
    alike = defaultdict(list)
    for rule, who, evidence in breaches:
        alike[rule, who].append(evidence)
    for (rule, who), evidence in sorted(alike.items()):
        yield f"{rule}: {who}: {len(evidence)}, such as {evidence[0]}"


def _of_requests(history: History) -> Iterator[Breach]:
    for request in history.requests:
        if not request.error:
            continue
        evidence = f"{request.job or 'a request'} {history.when(request.ended_ms)}: {request.error}"
        may_fail = not history.is_cluster and _meets_restart(history, request)
        if history.stored[request.job]:
            # A caller whose own timeout passes during a slow start is no longer there for the answer.
            if not (may_fail and request.took_ms >= _TIMEOUT_MS):
                yield Breach("stored, but not confirmed", request.entrance, evidence)
        elif not may_fail:
            yield Breach("failed", request.entrance, evidence)


def _meets_restart(history: History, request: Request) -> bool:
    return any(
        one.signalled_ms <= request.ended_ms and request.began_ms <= one.in_sync_ms
        for one in history.restarts
    )


def _of_jobs(history: History) -> Iterator[Breach]:
    for request in history.requests:
        if request.job and not request.error and not history.stored[request.job]:
            evidence = f"{request.job} {history.when(request.ended_ms)}"
            yield Breach("confirmed, but not stored", request.entrance, evidence)
    started = {start.job for start in history.starts}
    for job, copies in history.stored.items():
        consumer = job.partition(".")[0]
        if copies > 1:
            yield Breach("stored twice", consumer, job)
        if job not in started:
            yield Breach("never started", consumer, job)


def _of_starts(history: History) -> Iterator[Breach]:
    seen = set()
    for start in history.starts:
        consumer, job, at_ms, attempt = start
        evidence = f"{job} {history.when(at_ms)}, as attempt {attempt}"
        if job in seen:
            yield Breach("repeated", consumer, evidence)
        elif attempt > 1 and not _was_put_back(history, start):
            yield Breach("attempt spent", consumer, evidence)
        seen.add(job)


def _was_put_back(history: History, start: Start) -> bool:
    """Django's worker returns a task, uncounted, if saving it as RUNNING times out."""
    is_second = (start.consumer, start.attempt, history.is_cluster) == ("django", 2, False)
    return is_second and any(
        one.signalled_ms + _TIMEOUT_MS <= start.at_ms <= one.in_sync_ms for one in history.restarts
    )


def _of_nodes(history: History) -> Iterator[Breach]:
    for restart in history.restarts:
        if restart.exit_code:
            yield Breach("unclean stop", restart.node, f"exit code {restart.exit_code}")


def _of_idleness(history: History) -> Iterator[Breach]:
    """Refuse a run in which some traffic did not span the restarts, as it would prove nothing."""
    times = {f"consumer {name}": [] for name in CONSUMERS}
    for start in history.starts:
        times[f"consumer {start.consumer}"].append(start.at_ms)
    for request in history.requests:
        if request.job:
            times.setdefault(request.entrance, []).extend([request.ended_ms] * (not request.error))
    for who, own in times.items():
        if not any(at_ms <= history.restarts[0].signalled_ms for at_ms in own):
            yield Breach("idle", who, "before the first stop")
        if not any(at_ms >= history.restarts[-1].in_sync_ms for at_ms in own):
            yield Breach("idle", who, "after the last start")


def _of_pauses(history: History, limit_s: float) -> Iterator[Breach]:
    for name, request in sorted(history.slowest.items(), key=lambda item: -item[1].took_ms):
        if request.took_ms > 1000 * limit_s:
            evidence = f"{name} for {request.took_ms} ms {history.when(request.began_ms)}"
            yield Breach(f"paused for over {limit_s:g} s", "partitions", evidence)
