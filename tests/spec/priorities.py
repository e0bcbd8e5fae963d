"""Pauses and resumes a queue and its priorities, and compares them. They have topics of their own."""

from tests.spec.audit import PATIENCE_S, eventually, expect
from tests.spec.priority_model import QUEUE, PriorityModel

#: By the integration's group: the topic of a queue, and those of its priorities.
TOPICS = {
    "celery": {QUEUE: "mail", "high": "mail__p9", "low": "mail__p3"},
    "django": {QUEUE: "django.mail", "high": "django.mail.high", "low": "django.mail.low"},
}


class Priorities:
    def __init__(self, world, group):
        self._world = world
        self._group = group
        self._topics = TOPICS[group]
        self._model = PriorityModel()
        self._created = []

    async def change(self, via, name, paused):
        """Pause or resume, and then send a task to each topic. A topic exists from its first use."""
        db = self._world.db
        for one in (QUEUE, name):
            if one not in self._created:
                await db.create_topic(self._topics[one], 1)
                await db.create_group(self._topics[one], self._group, mode="shared")
                self._created.append(one)
                await self.audit()
        verb = "pause" if paused else "resume"
        if via == "http":
            await self._post(name, verb)
        else:
            await getattr(db, f"{verb}_group")(self._topics[name], self._group)
        self._model.pause(name, paused)
        for one in self._created:
            await db.publish(self._topics[one], b"")
            self._model.waiting[one] += 1
        await self.audit()

    async def audit(self):
        for name in self._created:
            await eventually(self._compare_status, name)
            count = self._model.take(name)
            expect("tasks of a priority", (name, await self._work(name, count)), (name, count))

    async def _compare_status(self, name):
        info = await self._world.db.group(self._topics[name], self._group)
        expect("paused priority", (name, info.controls.paused), (name, self._model.is_paused(name)))

    async def _work(self, name, expected):
        """Ack all tasks that are delivered, and return their number."""
        count = 0
        while True:
            wait_s = PATIENCE_S if count < expected else 0
            events = (await self._post(name, "pull", limit=100, wait=wait_s))["events"]
            if not events:
                return count
            await self._post(name, "ack", 204, receipts=[one["receipt"] for one in events])
            count += len(events)

    async def _post(self, name, action, status=200, **body):
        path = f"/topics/{self._topics[name]}/groups/{self._group}/{action}"
        return await self._world.api().post(path, status, **body)
