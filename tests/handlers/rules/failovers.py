"""When a fault or a move on a simulated cluster may keep one partition's jobs from one group.

A fault matters only if it strikes the partition's leader, a majority, or a machine that relays one
of the group's consumers. No excuse reaches beyond `Conditions.unsettled`, so a failover that takes
longer than that is still a finding.
"""

from functools import lru_cache
from math import inf
from typing import NamedTuple

from chronosdb.wire import partition_for
from tests.handlers.history import CONTROLLER
from tests.handlers.periods import at_least, common, overlap, union, widened
from tests.handlers.programs import OVER_HTTP
from tests.handlers.rules.conditions import GRACE_S, RECONNECT_S

#: The longest time between a client's attempts to connect.
BACKOFF_S = 2.0
#: A new leader of partition 0 grants no rate for this long, until the former shares have expired.
TAKEOVER_S = 1.5
#: A clock that is ahead delays nothing until the cluster has noticed it, which takes this long.
_NOTICE_S = 1.0
#: A machine that has returned counts for a majority within this time.
_REJOIN_S = 1.0
#: A leader that hands over stops delivering at most this long before its successor is elected.
_STEP_DOWN_S = 0.5
#: A leader delivers again after this time, if the successor or the controller of a transfer is lost.
_GIVE_UP_S = 1.25
#: The successor of a crashed leader delivers once the former's lease has ended, after this time.
_LEASE_S = 1.3


class _Grace(NamedTuple):
    """A lease grace that waits for a mute consumer."""

    earliest_end_s: float
    latest_end_s: float
    #: Whether a consumer will never report, so that the next leader waits for it too.
    is_in_vain: bool


class _Break(NamedTuple):
    """A period in which a partition could not deliver to some of a group's consumers."""

    begin_s: float
    end_s: float
    #: By when the consumers had found the leader again.
    resumed_s: float
    grace: _Grace | None


def failovers(view, job, start_s):
    """Return the periods in which a job may wait for a leader, or for consumers to find that.

    A job was not withheld if it was published after a break, or if `start_s` is before the earliest
    end of the lease grace.
    """
    called_s = view.history.publishes[job].called_s
    found = []
    for place, period in _places(view, job.key, job.is_side):
        for one in _breaks(view, place):
            if overlap([period], one.begin_s, one.end_s):
                grace = one.grace
                is_withheld = grace and called_s < one.end_s and grace.earliest_end_s <= start_s
                found.append((one.begin_s, grace.latest_end_s if is_withheld else one.resumed_s))
    return common(union(found), view.around.unsettled)


@lru_cache(maxsize=4096)
def _places(view, key, is_side):
    """Return each (topic, partition) that a key's jobs may be in, with the period of that."""
    program = view.program
    if is_side:
        return [((program.side_topic, 0), (0, inf))]
    count = program.partitions
    found = []
    begin_s = 0
    for span in view.around.split_spans:
        # A restore can undo a split, and one that has failed leaves the count as it was.
        is_final = span.outcome == "done" and not view.around.restores
        found.append((count, (begin_s, span.end_s if is_final else inf)))
        count *= span.arguments[0]
        begin_s = span.begin_s
    found.append((count, (begin_s, inf)))
    return [((program.topic, partition_for(key.encode(), b"", n)), at) for n, at in found]


@lru_cache(maxsize=64)
def _breaks(view, place):
    terms = [pair for role in _roles(view, place) for pair in _terms(view.history, role)]
    relayed = list(_relay_outages(view))
    no_majority = _without_majority(view.history)
    faults = [*relayed, *no_majority, *view.around.restores]
    faults += _broken_transfers(view.history)
    crashes = [*view.around.restores]
    found = []
    for term, end_s in terms:
        outages = _outages(view.history, term.machine, term.begin_s, end_s)
        faults += outages if term.node else [(term.begin_s, end_s)]
        for down_s, up_s in outages:
            # Without a majority, a stop hands nothing over.
            is_alone = overlap(no_majority, down_s, down_s)
            if is_alone or not _is_orderly(view.history, term.machine, (down_s, up_s)):
                crashes.append((down_s, up_s))
                if up_s == end_s:
                    found.append(_Break(down_s, up_s, down_s + _LEASE_S, None))
    # After a crash of the leader or of its relay, nobody knows which jobs an HTTP client holds.
    unknown = [*crashes, *relayed] if view.group.kinds & set(OVER_HTTP) else []
    for begin_s, end_s in union(faults):
        # A client's pauses double, so none is longer than its attempts have lasted.
        found_s = end_s + min(BACKOFF_S, end_s - begin_s)
        resumed_s = min(found_s, _next_new_start_s(view, place, begin_s, end_s))
        grace = _grace(view, begin_s, found_s, overlap(unknown, begin_s, end_s))
        found.append(_Break(begin_s, end_s, resumed_s, grace))
    # An orderly change of leader takes no time, and holds up only the jobs of mute consumers.
    for at_s in (term.begin_s for term, _ in terms):
        begin_s = at_s - _STEP_DOWN_S
        # It starts a running lease grace again.
        in_vain = (one.end_s for one in found if one.grace and one.grace.is_in_vain)
        is_mute = any(began_s < at_s < began_s + GRACE_S for began_s in in_vain)
        found.append(_Break(begin_s, at_s, at_s, _grace(view, begin_s, at_s, is_mute)))
    return [*found, *_takeovers(view, place[0])]


def _broken_transfers(history):
    """Yield when leaders may have waited in vain, because a machine stopped during a transfer."""
    transfers = widened(history.periods_of("transfer"), _STEP_DOWN_S)
    for _, down_s, _ in history.outages:
        if overlap(transfers, down_s, down_s):
            yield down_s, down_s + _GIVE_UP_S


def _takeovers(view, topic):
    """Yield when a new leader kept a limited group waiting, until the former shares had expired."""
    for role, terms in view.history.terms.items():
        if role != CONTROLLER and role[0] == topic:
            # The leases of any partition that has moved count twice against a concurrency.
            limited = view.limited("concurrency", *["rate"] * (role[1] == 0))
            for at_s in (term.begin_s for term in terms):
                if overlap(limited, at_s, at_s + TAKEOVER_S):
                    yield _Break(at_s, at_s, at_s + TAKEOVER_S, None)


def gone(view):
    """Return when a new leader would wait for each consumer that has left."""
    return [
        (one.left_s, one.left_s + (RECONNECT_S if one.was_killed else GRACE_S))
        for one in view.lives
    ]


def _grace(view, begin_s, end_s, is_mute):
    """Return the `_Grace` that begins in a period, or None. Frozen and gone consumers are mute."""
    latest_s = end_s + GRACE_S
    deadline_s = begin_s + min(GRACE_S, view.program.ack_timeout_s)
    thaws_s = [b for a, b in view.stalls if overlap([(a, b)], begin_s, end_s)]
    thaws_s += [inf] * (is_mute or overlap(gone(view), begin_s, end_s))
    if not thaws_s:
        return None
    latest_s = min(latest_s, max(end_s, max(thaws_s) + BACKOFF_S))
    return _Grace(min(deadline_s, *thaws_s), latest_s, is_in_vain=inf in thaws_s)


def _roles(view, place):
    """Yield the roles whose holders a group needs for the jobs of one partition."""
    yield place
    # This partition's leader shares out the limits, and makes a webhook's calls.
    if view.limited("rate", "concurrency") or "webhook" in view.group.kinds:
        yield place[0], 0
    if view.group.mode == "ordered":  # It assigns the partitions.
        yield CONTROLLER


def _next_new_start_s(view, place, begin_s, end_s):
    """Return when a partition's first job started after a break, that no buffer held before it."""
    for call in view.calls:
        job = call.job
        if call.start_s > end_s and view.history.publishes[job].called_s > begin_s:
            places = _places(view, job.key, job.is_side)
            if {one for one, period in places if overlap([period], end_s, end_s)} == {place}:
                return call.start_s
    return inf


def _is_orderly(history, machine, outage):
    """Tell whether a machine's outage began with a stop that lets it hand its partitions over."""
    stops = (one for one in history.spans if one.name in {"restart", "change_workers"})
    return any((one.arguments[0], one.begin_s) == (machine, outage[0]) for one in stops)


def _without_majority(history):
    machines = {number for number, *_ in history.outages}
    out = (union(widened(_outages(history, one, 0, inf), _REJOIN_S)) for one in machines)
    return at_least(2, [period for own in out for period in own])


def _relay_outages(view):
    """Yield when a consumer of the group depended on a machine that was out."""
    for life in view.lives:
        for number, begin_s, end_s in life.relays:
            yield from _outages(view.history, number, begin_s, min(end_s, life.left_s))


def _terms(history, role):
    """Pair each term of a role with the beginning of the next."""
    terms = history.terms.get(role, [])
    return zip(terms, [*(one.begin_s for one in terms[1:]), inf], strict=False)


def _outages(history, machine, begin_s, end_s):
    """Return the parts of a period in which a machine was out."""
    ahead_s = {
        one.begin_s
        for one in history.spans
        if one.name == "wrong_clock" and one.arguments[0] == machine and one.arguments[1] > 0
    }
    own = [(a + _NOTICE_S * (a in ahead_s), b) for n, a, b in history.outages if n == machine]
    return [(max(a, begin_s), min(b, end_s)) for a, b in own if max(a, begin_s) < min(b, end_s)]
