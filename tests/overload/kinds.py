"""Builds a request of each kind. A test compares these tables with the message classes."""

from array import array

from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from tests.support.in_process import START_MS
from tests.support.raw_client import event

#: Events stay pending, so that a listing shows what was stored.
DELAY_MS = 24 * 3_600_000
JOBS = "jobs"


def batch_of(*names):
    rows = [event(name, START_MS + DELAY_MS, name.encode()) for name in names]
    return memoryview(encode_batch(rows))


def _token(name):
    return name.encode().ljust(16)


def _effects(topic, name):
    return [m.TopicEffects(topic, b"\0", batch_of(name), has_ids=True)]


def _publish(kind):
    return lambda topic, name: kind(0, topic, 0, batch_of(name))


def _replace(kind, **fields):
    return lambda topic, name: kind(0, topic, 0, batch_of(name), _token(name), **fields)


def _cancel(kind, *fields):
    return lambda topic, name: kind(0, topic, 0, name.encode(), *fields)


#: The new work that stores the event `name`.
STORING = {
    "Publish": _publish(m.Publish),
    "PublishInOrder": _publish(m.PublishInOrder),
    "Replace": _replace(m.Replace),
    "Debounce": _replace(m.Debounce, max_wait_ms=DELAY_MS),
    "KeepPending": _replace(m.KeepPending),
    "ReplaceUnstarted": _replace(m.ReplaceUnstarted),
    "KeepUnstarted": _replace(m.KeepUnstarted),
    "ReuseIds": _replace(m.ReuseIds, if_pending="compare", is_job=True),
    "GuardedReplace": _replace(m.GuardedReplace),
    "Transact": lambda topic, name: m.Transact(0, name.encode(), _effects(topic, name)),
}
#: The new work that cancels it.
CANCELLING = {
    "Change": _cancel(m.Change, None),
    "ChangeEvent": lambda topic, name: m.ChangeEvent(
        0, topic, 0, m.Selector(name.encode(), reach="queued")
    ),
    "Withdraw": _cancel(m.Withdraw),
    "WithdrawRetries": _cancel(m.WithdrawRetries),
    "WithdrawRunning": _cancel(m.WithdrawRunning),
    "CancelMany": lambda topic, name: m.CancelMany(0, topic, 0, [(name.encode(), None)]),
}
#: The id of a cancelled event in every topic.
ENDED = "ended"
#: The new work that changes nothing.
WAITING = {"AwaitEnd": lambda topic, _name: m.AwaitEnd(0, topic, 0, ENDED.encode())}
NEW_WORK = STORING | CANCELLING | WAITING


def _run(position, *more):
    return memoryview(array("q", (position, position + 1, *more)).tobytes())


def _report(group, since_ms, position):
    attempts = [m.Reported(position, 1, "succeeded", 0, None)]
    return m.Report(0, JOBS, 0, group, since_ms, m.Reporter("test", "", "host", 1), attempts)


def _report_result(group, since_ms, position):
    attempts = [m.Reported(position, 1, "succeeded", 0, None, result_json="1")]
    return m.ReportJobs(0, JOBS, 0, group, since_ms, m.Reporter("test", "", "host", 1), attempts)


def _commit(group, since_ms, position):
    name = f"{group}-{position}"
    lease = _run(position, 1)
    return m.Commit(0, JOBS, group, 0, 1, since_ms, lease, _token(name), _effects(JOBS, name))


#: What a worker needs answered at once. The arguments name a job that it holds in subscription 1.
URGENT = {
    "Ping": lambda *_: m.Ping(0),
    "Ack": lambda _group, _since, position: m.Ack(0, 1, 0, _run(position)),
    "Extend": lambda _group, _since, position: m.Extend(0, 1, 0, _run(position), 1, 600_000),
    "Nack": lambda _group, _since, position: m.Nack(0, 1, 0, position, 1, 600_000, ""),
    "Release": lambda _group, _since, position: m.Release(0, 1, 0, _run(position), 1, "unstarted"),
    "Claim": lambda _group, _since, position: m.Claim(0, 1, 0, _run(position), 1),
    "Report": _report,
    "ReportJobs": _report_result,
    "Window": lambda *_: m.Window(0, 1, None, is_idle=False),
    "Recall": lambda *_: m.Recall(0, 1, 0),
    "DescribeTopic": lambda *_: m.DescribeTopic(0, JOBS),
    "DescribeCluster": lambda *_: m.DescribeCluster(0, JOBS),
}
#: What a worker sends that keeps its place behind the connection's new work.
FOLLOWING = {
    "Get": lambda *_: m.Get(0, JOBS, 0, b"job-0"),
    "GetResults": lambda *_: m.GetResults(0, JOBS, 0, "g", [(b"job-0", 0), (b"job-1", 1)]),
    "GetMany": lambda *_: m.GetMany(0, JOBS, 0, [b"job-0", b"job-1"]),
    "CountPending": lambda *_: m.CountPending(0, JOBS, 0, 0, 1, None),
    "Commit": _commit,
}
CHORES = URGENT | FOLLOWING
