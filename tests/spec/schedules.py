"""Makes the calls on schedules, and compares them. They have a topic of their own."""

from collections import Counter

from chronosdb.client import NotFound
from tests.spec.audit import eventually, expect
from tests.spec.schedule_model import START, ScheduleModel
from tests.spec.world import to_hours, to_ms

TOPIC = "runs"


class Schedules:
    def __init__(self, world):
        self._world = world
        self._model = ScheduleModel(to_ms(0))
        self._has_topic = False

    async def change(self, via, verb, name, **fields):
        if not self._has_topic:
            await self._world.db.create_topic(TOPIC)
            self._has_topic = True
        options = {}
        if verb == "put":
            options = fields | {
                "topic": TOPIC,
                "every": f"{fields['every']}h",
                "start": to_ms(START),
                "jitter": f"{fields.get('jitter', 0)}h",
            }
        call = self._http if via == "http" else self._native
        expect(
            f"schedule {verb}",
            await call(verb, name, options),
            getattr(self._model, verb)(name, **fields),
        )
        await self.audit()

    async def advance(self, hours):
        self._model.advance(hours)
        await self.audit()

    async def split(self, factor):
        if self._has_topic:
            db = self._world.db
            await db.split_topic(TOPIC, (await db.topic(TOPIC)).partitions * factor)
            await self.audit()

    async def audit(self):
        if self._has_topic:
            await eventually(self._compare)

    async def _compare(self):
        events = [one async for one in self._world.db.replay(TOPIC, by="fired")]
        runs = Counter((one.payload.decode(), to_hours(one.schedule_ts)) for one in events)
        expect("runs of schedules", self._sure(runs), self._sure(self._model.runs))
        listed = await self._world.api().pages("/schedules", "schedules")
        paused = {name: one.paused for name, one in self._model.schedules.items()}
        expect("schedules", {one["name"]: one["paused"] for one in listed}, paused)

    def _sure(self, runs):
        """Leave out the runs that the model cannot know. A payload begins with its schedule's name."""
        return {run: n for run, n in runs.items() if (run[0][0], run[1]) not in self._model.unsure}

    async def _native(self, verb, name, options):
        try:
            await getattr(self._world.db.schedules, verb)(name, **options)
        except NotFound:
            return False
        return True

    async def _http(self, verb, name, options):
        method, path = (verb.upper(), "") if verb in {"put", "delete"} else ("POST", f"/{verb}")
        response = await self._world.api().send(
            method, f"/schedules/{name}{path}", json=options or None
        )
        if verb == "delete" and response.status_code == 503:
            # A node does not repeat a deletion through a failover, because it may have taken effect.
            return await self._native(verb, name, options) or name in self._model.schedules
        assert response.is_success or response.status_code == 404, response.text
        return response.is_success
