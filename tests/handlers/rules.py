"""The promises of I30, judged by the starts and ends of calls. Each rule yields its violations."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from itertools import combinations, pairwise
from math import inf

#: How long a message may take, and how much of a rate a key can save up.
_TRANSIT_S = 0.02
_BURST_S = 0.1
#: How long an event may wait in the wrong place before it moves to a free worker.
_MOVE_S = 1.0
#: A worker keeps the events that it was about to start for this long.
_ANNOUNCED_S = 0.25
_GRACE_S = 5.0
_TICK_S = 0.1


def _overlap(periods, start_s, end_s):
    return any(begin_s <= end_s and start_s <= stop_s for begin_s, stop_s in periods)


class Judge:
    def __init__(self, program, history):
        self.program = program
        self.history = history
        self.calls = [call for call in history.calls if call.job is not None]
        self.by_job = defaultdict(list)
        self.by_key = defaultdict(list)
        for call in self.calls:
            self.by_job[call.job].append(call)
            self.by_key[call.job.key].append(call)
        self.cancelled_s = {
            job: end_s for job, _, end_s, outcome in history.cancels if outcome == "cancelled"
        }
        self.stalls = [stall for life in history.lives for stall in life.stalls]

    def violations(self):
        """Return the first violation of each rule, by the rule's name."""
        found = {}
        for rule in RULES:
            if violation := next(rule(self), None):
                found[rule.__name__] = violation
                if rule is Judge.workers_survive:
                    break
        return found

    def may_have_lost_lease(self, call):
        """Tell whether a call's worker died, or stalled for longer than it may, around the call."""
        life = call.life
        end_s = call.end_s + _TRANSIT_S
        if life.was_killed and life.left_s <= end_s:
            return True
        timeout_s = life.plan.options.get("timeout", 300)
        return any(
            _overlap([stall], call.start_s, end_s)
            and (stall[1] - stall[0] > timeout_s or _overlap(self.history.restarts, *stall))
            for stall in life.stalls
        ) or (life.was_killed and _overlap(life.stalls, call.start_s, end_s))

    def leased_until_s(self, call):
        """Return when a call stops counting for its key."""
        if self.may_have_lost_lease(call):
            return call.start_s
        options = call.life.plan.options
        if options.get("strict_concurrency") and "key_concurrency" in self.program.limits:
            return call.end_s
        return min(call.end_s, call.start_s + options.get("timeout", 300))

    def workers_survive(self):
        for life in self.history.lives:
            if life.error is not None:
                yield f"a worker ended with {life.error!r}"

    def every_job_is_done(self):
        if self.history.lag:
            yield f"{self.history.lag} events were never finished"
        for job in self.history.stored_s.keys() - self.cancelled_s:
            # A call that a stall has carried past its timeout may still return in time to count.
            if all(
                call.has_failed and not _overlap(call.life.stalls, call.start_s, call.end_s)
                for call in self.by_job[job]
            ):
                yield f"{job.name} had no successful call"

    def no_needless_repeat(self):
        for job, calls in self.by_job.items():
            for earlier, later in pairwise(calls):
                if not (earlier.has_failed or self.may_have_lost_lease(earlier)):
                    yield f"{job.name} started at {earlier.start_s:.3f} and {later.start_s:.3f}"

    def cancels_hold(self):
        for job, called_s, end_s, outcome in self.history.cancels:
            first_s = self.by_job[job][0].start_s if self.by_job[job] else inf
            if outcome == "cancelled" and first_s < inf:
                yield f"{job.name} was cancelled at {end_s:.3f}, and started at {first_s:.3f}"
            is_waiting = end_s + _TRANSIT_S < first_s < inf
            if is_waiting and not self.is_disturbed(called_s - _GRACE_S, end_s):
                yield f"{job.name} had not started at {end_s:.3f}, but the cancel said {outcome}"

    def key_order(self):
        """A key's events start in order: always in a keyed group, and in a fair one with one worker."""
        is_keyed = self.program.mode == "keyed"
        if not is_keyed and (self.program.mode != "fair" or len(self.history.lives) > 1):
            return
        order = {job: number for number, job in enumerate(self.history.stored_s)}
        for calls in self.by_key.values():
            judged = [one for one in calls if is_keyed or one is self.by_job[one.job][0]]
            for earlier, later in pairwise(judged):
                if not is_keyed and self.is_disturbed(earlier.start_s - 1, later.start_s):
                    continue
                is_early = is_keyed and later.start_s < self.leased_until_s(earlier)
                if order[later.job] < order[earlier.job] or is_early:
                    yield f"{later.job.name} started at {later.start_s:.3f}, after {earlier.job.name}"

    def key_concurrency(self):
        limit = self.program.limits.get("key_concurrency", inf)
        for key, calls in self.by_key.items():
            for number, call in enumerate(calls):
                running = sum(self.leased_until_s(one) > call.start_s for one in calls[:number])
                if running >= limit:
                    yield f"{key} had {running + 1} calls at {call.start_s:.3f}"

    def key_rate(self):
        for key, calls in self.by_key.items() if self.history.key_rates else ():
            for (first, early), (last, late) in combinations(enumerate(calls), 2):
                span = early.start_s, late.start_s
                # A call can be charged just before a stall, and start just after it.
                if _overlap(early.life.stalls, early.start_s - _TRANSIT_S, early.start_s):
                    continue
                in_force = late.start_s if last == first + 1 else early.start_s
                rates = self.history.key_rates
                rate = max(r for r, *at in rates if _overlap([at], in_force - _TRANSIT_S, span[1]))
                if last - first > rate * (span[1] - span[0] + _BURST_S + _TRANSIT_S):
                    count = last - first + 1
                    yield f"{key} had {count} starts from {span[0]:.3f} to {span[1]:.3f}, at {rate}/s"

    def group_rate(self):
        rate = self.program.limits.get("rate")
        if rate is None or self.history.restarts:
            return
        # Each node can add a burst, and each worker one event for every call that it may make.
        burst = (1 + self.program.nodes) * (1 + rate * _BURST_S) + self.program.nodes * self.slots
        for (first, early), (last, late) in combinations(enumerate(self.calls), 2):
            if last - first > rate * (late.start_s - early.start_s) + burst:
                yield f"{last - first + 1} starts from {early.start_s:.3f} to {late.start_s:.3f}"

    @property
    def slots(self):
        return sum(one.concurrency * (1 + one.has_urgent_handler) for one in self.program.workers)

    def keys_take_turns(self):
        """A new key's event waits for a few of any other key's, once it is clear that it must wait."""
        if self.program.mode != "fair":
            return
        most = 2 + self.slots * (self.program.nodes + self.program.partitions)
        for job, stored_s in self.history.stored_s.items():
            if not job.key.startswith("new") or not self.by_job[job]:
                continue
            start_s = self.by_job[job][0].start_s
            if self.is_disturbed(stored_s - _GRACE_S, start_s):
                continue
            others = [one for one in self.calls if stored_s + 0.3 < one.start_s < start_s]
            for key, count in Counter(one.job.key for one in others).items():
                if count > most:
                    yield f"{job.name} waited from {stored_s:.3f} for {count} jobs of {key}"

    def is_disturbed(self, start_s, end_s):
        kills = [(life.left_s, life.left_s) for life in self.history.lives if life.was_killed]
        return _overlap([*self.stalls, *self.history.restarts, *kills], start_s, end_s)

    def no_idle_capacity(self):
        """While a worker has a free slot, no event that its limits allow to start waits for long."""
        if "rate" in self.program.limits:
            return
        if sum(life.was_killed for life in self.history.lives) > 1:
            return  # An event that was running in two crashes runs alone (I19).
        for key, calls in self.by_key.items():
            previous_s = 0.0
            for call in calls:
                if call is self.by_job[call.job][0]:
                    since_s = max(previous_s, self.history.stored_s[call.job])
                    if idle := self.idle_period(call, since_s):
                        yield f"{key} waited beside a free worker from {idle[0]:.1f} to {idle[1]:.1f}"
                previous_s = call.start_s

    def idle_period(self, call, since_s):
        """Return a period before a call in which it could have started on one of the workers."""
        if call.start_s - since_s < _MOVE_S:
            return None
        for life in self.history.lives:
            from_s = time_s = since_s
            while (time_s := time_s + _TICK_S) < call.start_s:
                if not (self.is_free(life, time_s) and self.may_start(call, time_s)):
                    from_s = time_s
                elif time_s - from_s > self.allowed_wait_s(call.job, from_s, time_s):
                    return from_s, time_s
        return None

    def allowed_wait_s(self, job, from_s, time_s):
        if _overlap(self.history.restarts, from_s - _GRACE_S, time_s):
            return 3 * _GRACE_S
        for life in self.history.lives:
            for stall in life.stalls:
                # A worker keeps the events that it was about to start.
                is_earlier = self.history.stored_s[job] <= stall[0]
                was_asking = is_earlier and self.was_asking(life, stall[0])
                if _overlap([stall], from_s, time_s) and (
                    was_asking or self.was_fast(life, stall[0])
                ):
                    return inf
        if _overlap(self.stalls, from_s, time_s):
            return 2 * self.program.ack_timeout_s
        return _MOVE_S + 0.5 * self.is_disturbed(from_s - 1, time_s)

    def was_asking(self, life, time_s):
        """Tell whether a worker was in the middle of an exchange with a node, such as a claim."""
        first = bisect_left(life.sent_s, time_s - 2 * life.plan.latency_s - 0.001)
        return first < len(life.sent_s) and life.sent_s[first] <= time_s + 0.001

    def was_fast(self, life, time_s):
        """Tell whether a worker may have just announced the starts of several events at once."""
        own = [one.start_s for one in self.calls if one.life is life]
        recent = [start_s for start_s in own if time_s - _ANNOUNCED_S <= start_s <= time_s]
        if recent and life.plan.concurrency > 1:
            return True
        return any(later - earlier < 0.025 for earlier, later in pairwise(recent))

    def is_free(self, life, time_s):
        if not life.joined_s <= time_s < life.left_s or _overlap(life.stalls, time_s, time_s):
            return False
        own = (one for one in self.history.calls if one.life is life)
        busy = sum(one.start_s - _TICK_S <= time_s <= one.end_s for one in own)
        return busy < life.plan.concurrency

    def may_start(self, call, time_s):
        earlier = [one for one in self.by_key[call.job.key] if one.start_s < call.start_s]
        # A key's retry, and a call whose ack may be unsent, can hold the key.
        holding = [
            one
            for one in earlier
            if one.end_s > time_s
            or _overlap([s for s in one.life.stalls if s[0] <= one.end_s + 0.06], time_s, time_s)
        ]
        limit = self.program.limits.get("key_concurrency", inf)
        if len(holding) >= (1 if self.program.mode == "keyed" else limit):
            return False
        slowest = min((rate for rate, *_ in self.history.key_rates), default=inf)
        return not earlier or time_s > earlier[-1].start_s + 1 / slowest


RULES = (
    Judge.workers_survive,
    Judge.every_job_is_done,
    Judge.no_needless_repeat,
    Judge.cancels_hold,
    Judge.key_order,
    Judge.key_concurrency,
    Judge.key_rate,
    Judge.group_rate,
    Judge.keys_take_turns,
    Judge.no_idle_capacity,
)
