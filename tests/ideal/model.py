"""The ideal queue. It gives each free slot the most urgent event that order and limits allow.

It is central, knows every slot's state at once, and costs no time.
"""

import math
from collections import defaultdict, deque
from heapq import heappop, heappush
from itertools import count


class _Queue:
    """The events of one topic. `owners` has each event's worker, if the group is ordered."""

    def __init__(self, topic, owners):
        self.topic = topic
        self.starts_s = [None] * len(topic.events)
        self.coming = deque(range(len(topic.events)))
        self.busy_keys = set()
        self._owners = owners if topic.mode == "ordered" else [None] * len(owners)
        self._lengths_s = iter(topic.lengths_s)
        #: The due events, by their owner.
        self._waiting = defaultdict(list)
        #: In a fair group: the place of each key in the line of turns.
        self._turns = {}
        self._places = count()
        #: The rate is a token bucket with the burst that the manual states.
        self._tokens = 1.0
        self._filled_s = 0.0

    def advance(self, now_s):
        events = self.topic.events
        while self.coming and events[self.coming[0]].due_s <= now_s:
            number = self.coming.popleft()
            key = events[number].key
            waiting = self._waiting[self._owners[number]]
            if self.topic.mode == "fair" and all(events[n].key != key for n in waiting):
                self._turns[key] = next(self._places)
            waiting.append(number)
        if rate := self.topic.rate:
            self._tokens = min(self._tokens + rate * (now_s - self._filled_s), 1 + rate / 10)
            self._filled_s = now_s

    def next_change_s(self):
        """Return when an event comes due, or the rate allows a waiting one."""
        due_s = self.topic.events[self.coming[0]].due_s if self.coming else math.inf
        if self._tokens < 1 and any(self._waiting.values()):
            return min(due_s, self._filled_s + (1 - self._tokens) / self.topic.rate + 1e-9)
        return due_s

    def first(self, worker):
        """Return the event that a worker may start next, if any."""
        topic = self.topic
        if self._tokens < 1 or worker < topic.first_worker:
            return None
        waiting = self._waiting[worker if topic.mode == "ordered" else None]
        return self._choose(waiting)

    def _choose(self, waiting):
        topic = self.topic
        if topic.mode == "fair":
            return min(waiting, key=lambda n: self._turns[topic.events[n].key], default=None)
        return next((n for n in waiting if topic.events[n].key not in self.busy_keys), None)

    def rank(self, number, _worker):
        """Return an event's place among those of other topics with the same priority."""
        return self.topic.events[number].due_s

    def start(self, number, now_s, _worker):
        """Start an event, and return when it ends."""
        key = self.topic.events[number].key
        self._waiting[self._owners[number]].remove(number)
        self.starts_s[number] = now_s
        self._tokens -= bool(self.topic.rate)
        self._turns[key] = next(self._places)
        if self.topic.mode == "keyed":
            self.busy_keys.add(key)
        return now_s + next(self._lengths_s)


class TurnQueue(_Queue):
    """A topic that takes turns with the others in each worker, and whose partitions take turns too."""

    def __init__(self, topic, owners):
        super().__init__(topic, owners)
        self._last_starts = {}
        self._partitions = list(range(topic.partitions))

    def _choose(self, waiting):
        for partition in self._partitions:
            own = [n for n in waiting if self.topic.places[n] == partition]
            if (number := super()._choose(own)) is not None:
                return number
        return None

    def rank(self, _number, worker):
        return self._last_starts.get(worker, (-math.inf, 0))

    def start(self, number, now_s, worker):
        self._last_starts[worker] = (now_s, next(self._places))
        self._partitions.sort(key=self.topic.places[number].__eq__)
        return super().start(number, now_s, worker)


def turns_below(priority):
    """Return a `kind` of queue in which only the less urgent topics take turns."""
    return lambda topic, owners: (TurnQueue if topic.priority < priority else _Queue)(topic, owners)


def run_ideal(workload, owners, shuffle=None, kind=_Queue):
    """Return when each event of each topic starts. `owners` has the worker of each, by topic.

    `shuffle` can change which of the free slots is used next.
    """
    queues = [kind(topic, own) for topic, own in zip(workload.topics, owners, strict=True)]
    free = [worker for _ in range(workload.slots) for worker in range(workload.workers)]
    running = []
    now_s = 0.0
    while now_s < math.inf:
        while running and running[0][0] <= now_s:
            _, worker, index, number = heappop(running)
            queues[index].busy_keys.discard(workload.topics[index].events[number].key)
            free.append(worker)
        if shuffle:
            shuffle(free)
        for queue in queues:
            queue.advance(now_s)
        while choice := _most_urgent(queues, free):
            *_, index, number, worker = choice
            free.remove(worker)
            heappush(running, (queues[index].start(number, now_s, worker), worker, index, number))
        ends_s = running[0][0] if running else math.inf
        now_s = min(ends_s, *(queue.next_change_s() for queue in queues))
    return [queue.starts_s for queue in queues]


def _most_urgent(queues, free):
    """Choose by priority, then by rank, and then the slot that has been free for longest."""
    choices = (
        (-queue.topic.priority, queue.rank(number, worker), place, index, number, worker)
        for place, worker in enumerate(dict.fromkeys(free))
        for index, queue in enumerate(queues)
        if (number := queue.first(worker)) is not None
    )
    return min(choices, default=None)
