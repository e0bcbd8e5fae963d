"""What pausing and resuming mean for a Celery or Django queue and its priorities (I24)."""

from collections import Counter

QUEUE = "queue"


class PriorityModel:
    def __init__(self):
        self._is_queue_paused = False
        #: By priority: True if it was paused by itself, False if it was resumed by itself during the
        #: queue's pause, and None if it follows the queue.
        self._own = {}
        #: The tasks that wait in the queue's own topic, and in each priority.
        self.waiting = Counter({QUEUE: 0})

    def is_paused(self, name):
        own = self._own.get(name)
        return self._is_queue_paused if own is None else own

    def pause(self, name, paused):
        if name != QUEUE:
            self._own[name] = paused if paused or self._is_queue_paused else None
            return
        self._is_queue_paused = paused
        # A priority's own pause outlasts the queue's resume. Its own resume outlasts nothing.
        self._own = {priority: True for priority, own in self._own.items() if own}

    def take(self, name):
        """Return how many tasks a consumer gets now."""
        count = 0 if self.is_paused(name) else self.waiting[name]
        self.waiting[name] -= count
        return count
