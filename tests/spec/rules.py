"""The steps of a program. Each makes its calls on the product and on the model, and compares them.

A step that does not apply to the model's state does nothing, so any part of a program is a program.
"""

import sys
from collections import Counter
from contextlib import ExitStack, suppress

import trio

from chronosdb.client import Conflict, Event, InvalidArgument, LeaseLost
from tests.spec import audit
from tests.spec.audit import PATIENCE_S, eventually, expect
from tests.spec.consumers import CONSUMERS
from tests.spec.entrances import ENTRANCES, Kafka, add_effect, commit, http_event
from tests.spec.jobs import Jobs
from tests.spec.model import SLOW_RATE, TASKS, Content, Effect, Model
from tests.spec.priorities import TOPICS, Priorities
from tests.spec.schedules import Schedules
from tests.spec.world import GRACE_S, HOUR_MS, TOPIC, to_ms
from tests.support.busy import overloaded
from tests.support.webhooks import URL

#: The events of a flood, and the Python calls that passing over one of them may cost.
FLOOD = 400
CALLS_PER_EVENT = 300
MAX_PARTITIONS = 8


class Rules:
    def __init__(self, world, nursery, settings, coverage):
        self.world = world
        self.model = Model(settings)
        self._nursery = nursery
        #: Counts (operation, state of its event).
        self._coverage = coverage
        self._consumers = {}
        self._schedules = Schedules(world)
        self.jobs = Jobs(world, nursery)
        self._priorities = {group: Priorities(world, group) for group in TOPICS}
        #: The deliveries that consumers hold, by group and event, oldest first.
        self.held = {}
        self._posts = Counter()
        self._failures = 0
        self._letters = 0
        self._epochs = []
        #: The time at which each step began.
        self._began_ms = {0: 0}
        #: The id of each bulk cancel that took events, by its step.
        self._cancel_ids = {}

    async def begin(self):
        settings = self.model.settings
        window_ms = round(self.model.settings.window * HOUR_MS)
        cleanup = {
            "keep": {},
            "delete": {"retention_ms": window_ms},
            "compact": {"cleanup": "compact", "tombstone_ms": window_ms},
        }[settings.cleanup]
        await self.world.db.create_topic(
            TOPIC,
            settings.partitions,
            max_attempts=settings.max_attempts,
            dedup_window_ms=window_ms,
            ack_timeout_ms=HOUR_MS // 2,
            backoff_ms=1,
            backoff_max_ms=1,
            **cleanup,
        )
        await self.world.steady()
        self._epochs = await self.world.epochs()

    async def step(self, name, arguments):
        """Run a step, and wait for what it causes in the background."""
        model = self.model
        had_effects = len(self.model.effects)
        if "partition" in arguments:  # A shorter program may lack the split that has added it.
            arguments = arguments | {"partition": arguments["partition"] % len(model.logs)}
        model.step += 1
        self._began_ms[model.step] = to_ms(trio.current_time() / 3600) - 10
        await getattr(self, name)(**arguments)
        had_effects = max(had_effects, len(model.effects))
        before = len(model.fired[0]), len(model.logs[0])
        may_race = any(0 < (one.content.at or 0) <= model.now for one in model.effects)
        self._posts.update(event.content.payload for event in model.settle())
        await trio.sleep(0.03)
        if len(model.effects) < had_effects:
            await trio.sleep(1.1)  # The relay's longest pause.
            await eventually(audit.stored, self.world, model)
            if may_race:
                await eventually(audit.raced, self.world, model, *before)
        if len(model.letters) > self._letters:
            self._letters = len(model.letters)
            await eventually(audit.letters, self.world, model)
            await trio.sleep(0.03)
        await eventually(self._check_posts)

    async def end(self):
        """Check everything, and that all that is deliverable is delivered."""
        await self.audit()
        await self.jobs.end()
        while self.held:
            await self.step("ack", {"group": next(iter(self.held))[0], "index": 0})
        for group in list(self.model.groups.values()):
            while self.model.deliverable(group):
                await self.step("work", {"group": group.name})
        if self.model.erased_texts:
            await audit.erased(self.world, self.model)
        await self._close_all()

    async def _check_posts(self):
        expect("webhook", Counter(call.body for call in self.world.receiver.calls), self._posts)

    def _cover(self, operation, events):
        for event in events:
            self._coverage.update((operation, state) for state in self.states(event))

    def states(self, event):
        """Return the columns of the coverage table that an event is in."""
        model = self.model
        if event.erased or event.removed:
            return {"erased" if event.erased else "compacted"}
        if event.state != "fired":
            return {event.state}
        states = set()
        for group in model.groups.values():
            consumer = self._consumers.get(group.name)
            state = model.state(group, event)
            is_buffered = consumer and consumer.is_open and event in model.deliverable(group)
            states.add("buffered" if is_buffered else state)
        return states

    def _named(self, id, key):  # noqa: A002
        """Return the newest event with this id and key, whether or not it can still be found."""
        events = self.model.events
        return [one for one in events if one.content.id == id and key in {None, one.key}][-1:]

    def _via(self, via):
        return ENTRANCES[via](self.world)

    # ---- events ------------------------------------------------------------------------------

    async def publish(self, via, replace=False, keep=False, partition=0, **fields):
        content = Content(**fields)
        model = self.model
        effect = Effect("replace" if replace else "keep" if keep else "publish", content)
        if via != "transaction" and model.is_full_for(effect):
            return
        if self._is_racy(effect, may_wait=via == "transaction"):
            return
        operation = f"{effect.verb} until started" if content.until else effect.verb
        self._cover(operation, self._named(content.id, content.key))
        if via == "transaction" and model.waits_too_long(content):
            with suppress(InvalidArgument):
                await commit(self.world.db.transaction(), effect)
                expect("max_wait beyond the dedup window", "committed", "invalid")
        elif via == "transaction":
            await self._transact(self.world.db.transaction(), effect)
        elif via == "kafka":
            # Every other producer first shows that it knows all partitions.
            last_partition = len(model.logs) - 1 if content.number % 2 else None
            # Two of three reuse a sequence number and retry, which must make no difference.
            producer_id = next(self.world.producer_ids) if content.number % 3 else None
            kafka = Kafka(self.world, last_partition, producer_id)
            accepted = await kafka.publish(content, partition)
            answer = model.produce(content, partition, kafka.knows_count)
            expect("Kafka publish", accepted, answer != "conflict")
        else:
            entrance = self._via(via)
            answer = await entrance.publish(effect)
            expect(effect.verb, answer, getattr(model, effect.verb)(content))
            if via == "http" and effect.verb == "publish" and answer.startswith("duplicate"):
                expect("hours of age_ms", round(entrance.age_ms / HOUR_MS), model.age(content))

    async def late_burst(self, calls, hours):
        """Make some calls for one id and key in a transaction, and commit it hours later."""
        model = self.model
        called = self.model.now
        effects = [Effect(verb, Content(**fields)) for verb, fields in calls]
        first = effects[0].content
        is_displaced = any(
            one.partition != model.home(first.id, first.key)
            for one in model.matches(first.id, first.key)
        )
        if model.max_pending or model.effects or is_displaced:
            return
        if any(one.content.at <= called for one in effects):
            return
        async with self.world.db.transaction() as tx:
            for effect in effects:
                add_effect(tx, effect)
            await self.advance(hours)
            self._posts.update(event.content.payload for event in model.settle())
            await eventually(self._check_posts)
            if self._may_be_held(first):  # The leader has changed.
                await self.advance(1)
        model.commit_late(effects, called)
        await eventually(audit.stored, self.world, model)

    def _may_be_held(self, content):
        """Tell whether consumers may hold events of an id under leases that the node has lost."""
        return self.model.now < self.model.leases_unknown_until and self._is_unfinished(content)

    def _is_unfinished(self, content):
        return bool(self.model.unfinished_of(self.model.home(content.id, content.key), content.id))

    def _is_racy(self, effect, *, may_wait):
        """Tell whether the result of a replace or a keep would depend on timing."""
        content = effect.content
        if effect.verb not in {"replace", "keep"}:
            return False
        # Effects that have waited may or may not be written together.
        has_rival = any(one.content.id == content.id for one in self.model.effects)
        return (may_wait and has_rival) or bool(content.until and self._may_be_held(content))

    def _effects_await_starts(self):
        """Tell whether a waiting effect will have to know what consumers have started."""
        reusing = (one for one in self.model.effects if one.verb in {"replace", "keep"})
        return any(self._is_unfinished(one.content) for one in reusing)

    async def _transact(self, block, effect):
        is_swallowed = self.model.would_swallow(effect)
        try:
            await commit(block, effect)
        except Conflict:
            expect("refusal of a transaction", True, is_swallowed)
            return
        expect("refusal of a transaction", False, is_swallowed)
        self.model.transact(effect)
        if self.world.cluster:
            await eventually(audit.stored, self.world, self.model)

    async def cancel(self, via, id, key, reach="pending", partition=0, by_place=False):  # noqa: A002, PLR0917
        """With `by_place`, name the id's oldest unfinished event by its offset, if it has one."""
        model = self.model
        if reach != "pending" and model.now < model.leases_unknown_until:
            return
        if reach != "pending" and any(map(model.may_seem_unstarted, model.named(id, key))):
            return
        if model.may_be_found(id):
            return
        if reach != "pending" and self._has_hidden_events(id, key):
            return
        self._cover("cancel" if reach == "pending" else f"cancel {reach}", self._named(id, key))
        if via == "transaction":
            await self._transact(self.world.db.transaction(), Effect("cancel", Content(id, key, 0)))
        elif via == "kafka":
            await Kafka(self.world).cancel(Content(id, key, 0), partition)
            model.cancel_from_kafka(id, key, partition)
        elif by_place and (event := self._oldest_unfinished(id, key)):
            answer = await self._via("http").cancel_at(event, reach)
            expect(f"cancel {reach} by place", answer, model.cancel_at(event, reach))
        else:
            answer = await self._via(via).cancel(id, key, reach)
            expect(f"cancel {reach}", answer, model.cancel(id, key, reach))
        if reach == "running":
            await self._check_told()

    def _oldest_unfinished(self, id, key):  # noqa: A002
        events = self.model.unfinished_of(self.model.home(id, key), id)
        return next((one for one in events if not (one.erased or one.removable)), None)

    async def _check_told(self):
        """Check that exactly the consumers of the stopped attempts know of that, within a second."""
        for (name, event), got in self.held.items():
            outcome = self.model.groups[name].outcomes[event]
            if outcome.state == "running":
                is_told = await self._consumers[name].is_told(got, int(outcome.is_stopping))
                expect("request to stop", is_told, outcome.is_stopping)

    def _has_hidden_events(self, id, key):  # noqa: A002
        """Tell whether an id has unfinished events behind one that is erased or has another key."""
        model = self.model
        found = {one.partition for one in model.named(id, key)}
        others = (index for index in range(len(model.logs)) if index not in found)
        finders = model.unfinished_of, model.old_of
        events = (one for index in others for find in finders for one in find(index, id))
        return any(key in {None, one.key} for one in events)

    async def reschedule(self, via, id, key, at):  # noqa: A002
        model = self.model
        if model.may_be_found(id):
            return
        events = self.model.matches(id, key)
        if len(events) > 1 and any(model.outlives(one, at or model.now) for one in events):
            return  # The others may or may not move.
        if at is None and any(one.content.id == id for one in model.effects):
            return  # A waiting effect was called only a moment before this due time.
        self._cover("reschedule", self._named(id, key))
        if via == "transaction":
            effect = Effect("reschedule", Content(id, key, 0, at))
            await self._transact(self.world.db.transaction(), effect)
        else:
            answer = await self._via(via).reschedule(id, key, at)
            expect("reschedule", answer, model.reschedule(id, key, at))

    async def cancel_where(self, via, key, end, reach, task=None):
        model = self.model
        if reach != "pending" and model.now < model.leases_unknown_until:
            return
        if reach != "pending" and any(model.may_be_kept(one, key) for one in model.events):
            return
        if reach != "pending" and any(map(model.may_seem_unstarted, model.events)):
            return
        operation = "cancel_where" if reach == "pending" else f"cancel_where {reach}"
        self._cover(operation, [one for one in model.events if key in {None, one.key}])
        count, cancel_id = await self._via(via).cancel_where(key, end, reach, task)
        if model.pending(key, end, task):
            self._cancel_ids[model.step] = cancel_id
        expect(operation, count, model.cancel_where(key, end, reach, task))
        if reach == "running":
            await self._check_told()

    async def restore(self, via, steps, key, overdue, dry_run, *, by_id=False):
        """Restore what the last few `steps` have cancelled, or `by_id` the last bulk cancel."""
        model = self.model
        since = max(0, self.model.step - steps)
        cancels = {"since": self._began_ms[since]}
        by_id = by_id and bool(self._cancel_ids)
        if by_id:
            since = max(self._cancel_ids)
            cancels = {"cancel_id": self._cancel_ids[since]}
        if model.max_pending or any(not one.content.id for one in model.restorable(since, key)):
            return
        self._cover("restore", [one for one in model.events if key in {None, one.key}])
        found = await self._via(via).restore(cancels, key, overdue, dry_run)
        expect("restore", found, {model.restore(since, key, overdue, dry_run, by_id)})

    async def delete_protected(self, via):
        """Protect the topic, and try to delete it."""
        await self._via(via).update_topic({"protected": True})
        await self._close_all()
        expect("deletion of a protected topic", await self._via(via).delete_topic(), "conflict")
        await self._via(via).update_topic({"protected": False})

    async def get(self, via, id, key):  # noqa: A002
        self._cover("get", self._named(id, key))
        found = [
            (one.partition, one.offset, one.state, one.content.payload)
            for one in self.model.named(id, key)
        ]
        answer = await self._via(via).get(id, key)
        if not self.model.may_be_found(id):
            expect("get", answer, next(iter(found), None))
        expect("count", await self._via(via).count_pending(key), len(self.model.pending(key)))
        counted = await self._via(via).count_pending(key, TASKS[0])
        expect("count by name", counted, len(self.model.pending(key, task=TASKS[0])))

    async def erase(self, via, key):
        self._cover("erase", [one for one in self.model.events if one.key == key])
        found = await self._via(via).erase(key)
        for number, allowed in zip(found, self.model.erase(key), strict=True):
            expect("erase", number, allowed)

    async def await_erasure(self):
        await audit.erased(self.world, self.model)

    async def limit_pending(self, via, count):
        if len(self.model.logs) == 1:
            await self._via(via).update_topic({"max_pending": count})
            self.model.max_pending = count

    async def schedule(self, **arguments):
        await self._schedules.change(**arguments)

    async def job(self, **arguments):
        await self.jobs.step(**arguments)

    async def split(self, via, factor):
        """Multiply the partitions. Running events go on, and can be settled as before (I33)."""
        model = self.model
        count = len(model.logs) * factor
        if model.max_pending or model.effects or count > MAX_PARTITIONS:
            return
        if model.now < model.leases_unknown_until or self._has_loans():
            return  # The split would wait for that to end.
        self._cover("split", model.events)
        await self.world.revive()
        await self._via(via).begin_split(count, 1)

        async def is_done():
            expect("split", await self._via(via).split_phase(), "done")

        await eventually(is_done)
        await self.world.steady()
        running = await self._resume_all()
        await trio.sleep(0.5)  # Subscribers report their leases.
        model.split(factor, running)
        # The handler of an erased event may go on, but no partition has its lease.
        self.held = {place: got for place, got in self.held.items() if not place[1].erased}
        self._epochs = await self.world.epochs()
        await self._schedules.split(factor)

    def _has_loans(self):
        """Tell whether an event is running that a split has moved since its delivery."""
        return any(
            got.partition != event.partition
            and self.model.groups[name].outcomes[event].state == "running"
            for (name, event), got in self.held.items()
        )

    # ---- groups ------------------------------------------------------------------------------

    async def create_group(self, via, group, mode, consumer, start, *, history=False):
        groups = self.model.groups
        if group in groups or consumer == "webhook" in {one.consumer for one in groups.values()}:
            return
        self._cover("create_group", self.model.events)
        await self._via(via).create_group(group, mode, start)
        await audit.fired(self.world, self.model)
        self.model.create_group(group, mode, consumer, start)
        if history:
            await self.world.db.update_group(TOPIC, group, history=True)
            groups[group].has_history = True
        if consumer == "webhook":
            await self.world.db.webhooks.create(TOPIC, group, URL)
        else:
            self._consumers[group] = CONSUMERS[consumer](self.world, self._nursery, groups[group])

    async def reset_group(self, via, group, to):
        if group in self._consumers and not self._effects_await_starts():
            self._cover("reset_group", self.model.events)
            await self._close(group)
            await self._via(via).reset_group(group, to)
            await audit.fired(self.world, self.model)
            self.model.reset_group(group, to)
            self._drop_held(group)

    async def delete_group(self, via, group):
        if group in self._consumers and not self.model.running(self.model.groups[group]):
            await self._close(group)
            await trio.sleep(3)  # The member that stands for HTTP consumers leaves.
            await self._via(via).delete_group(group)
            del self.model.groups[group], self._consumers[group]
            self._drop_held(group)

    async def pause_group(self, via, group, paused):
        if own := self.model.groups.get(group):
            self._cover("pause_group", self.model.events)
            await self._via(via).pause_group(group, paused)
            own.paused = paused
            await trio.sleep(0.1)

    async def pause_priority(self, via, group, name, paused):
        await self._priorities[group].change(via, name, paused)

    async def limit_group(self, via, group, rate, concurrency):
        if own := self.model.groups.get(group):
            # The limit includes buffered events, which the model does not know.
            own.concurrency = concurrency if own.consumer == "http" else None
            settings = {"rate": rate, "concurrency": own.concurrency}
            await self._via(via).update_group(group, settings)

    async def limit_keys(self, via, group, concurrency, rated):
        if own := self.model.groups.get(group):
            # A buffered event uses up its key's rate, at a time that the model does not know.
            rate = (SLOW_RATE if own.consumer == "http" else 200) if rated else None
            self._cover("limit_keys", self.model.events)
            settings = {"key_concurrency": concurrency, "key_rate": rate}
            found = await self._via(via).update_group(group, settings)
            expect("limit_keys", found, self.model.limit_keys(own, concurrency, rate))
            await trio.sleep(0.1)

    async def retry_now(self, via, group, id):  # noqa: A002
        if own := self.model.groups.get(group):
            if any(one.attempt != one.logged_attempt for one in own.outcomes.values()):
                await self._close(group)  # The attempt of a buffered retry would not be logged.
            self._cover("retry_now", self._named(id, None) if id else self.model.events)
            count = await self._via(via).retry_now(group, id)
            expect("retry_now", count, self.model.retry_now(own, id))

    async def handle_letter(self, via, action, id):  # noqa: A002
        model = self.model
        letters = [one for one in model.listed_letters() if one.content.id == id]
        if len(letters) != 1:
            return
        [letter] = letters
        count = 1
        is_change = letter.group in {"(cancel)", "(reschedule)"}
        if action == "redrive" and (is_change or not letter.content.key or model.max_pending):
            return
        found = await self._via(via).handle_letter(action, id, None)
        reaches_job = await self._has_reached_job(letter)
        if action == "retry":
            count = model.retry_letter(letter, reaches_job=reaches_job)
        elif action == "redrive":
            model.redrive_letter(letter)
        else:
            letter.listed = False
        if reaches_job and action != "retry":
            letter.outcome.resolved = "purged" if action == "purge" else "retried"
        expect(f"dlq {action}", found, count)

    async def _has_reached_job(self, letter):
        """Tell whether a letter's job has just changed. Only retention leaves that open."""
        if len(answers := self.model.reaches_job(letter)) == 1:
            return answers.pop()
        listing = self.world.db.group_events(TOPIC, letter.group, status=["failed"])
        failed = [(one.event.partition, one.event.offset) async for one in listing]
        place = letter.event.partition, letter.event.offset
        replay = self.world.db.replay(TOPIC, by="fired")
        ids = {(one.partition, one.offset): one.message_id async for one in replay}
        if place in failed or place not in ids:
            return False
        story = await self.world.db.story(TOPIC, ids[place], place=place)
        return story.position is not None  # Otherwise compaction has passed over it.

    # ---- consuming ---------------------------------------------------------------------------

    async def receive(self, group):
        """Take the next event, and return it. One must arrive if the model has any."""
        if (consumer := self._consumers.get(group)) is None:
            return None
        model = self.model
        own = self.model.groups[group]
        self._cover("receive", model.events)
        allowed = {(one.partition, one.offset): one for one in model.deliverable(own)}
        is_owed = model.is_owed(own)
        if (got := await consumer.receive(PATIENCE_S if is_owed else 0.1)) is None:
            expect("missing delivery", None, set(allowed) if is_owed else None)
            return None
        expect("delivery", (got.partition, got.offset), set(allowed))
        content = (event := allowed[got.partition, got.offset]).content
        wanted = own.outcomes[event].attempt, content.id or got.message_id, content.payload
        expect("delivered event", (got.attempt, got.message_id, got.payload), wanted)
        expect("keys that missed their turns", model.deliver(own, event), [])
        self.held[group, event] = got
        return event

    async def work(self, group):
        """Take the next event and ack it."""
        if await self.receive(group):
            await self.ack(group, -1)

    async def struggle(self, group, times):
        """Take events and fail them, with a retry at once, several times in a row."""
        for _ in range(times):
            if await self.receive(group):
                await self.step("nack", {"group": group, "index": -1})

    def _take_held(self, group, index, operation):
        events = [event for name, event in self.held if name == group]
        if not events:
            return None, None
        event = events[index % len(events)]
        self._cover(operation, [event])
        return event, self.held.pop((group, event))

    def _drop_held(self, group):
        self.held = {place: got for place, got in self.held.items() if place[0] != group}

    async def ack(self, group, index, ended_as=None):
        """Ack a delivery. It counts even if its lease has ended. A subscriber may report an ending."""
        event, got = self._take_held(group, index, "ack")
        if not event:
            return
        own = self.model.groups[group]
        if ended_as and own.consumer == "native" and own.outcomes[event].state == "running":
            self._failures += 1
            reason = f"<failure {self._failures}>"
            await self._consumers[group].report(got, ended_as, reason)
            self.model.note_attempt(own, event, ended_as)
            self.model.report(own, event, ended_as, reason)
        else:
            await self._consumers[group].ack(got)
            self.model.note_attempt(own, event, "succeeded")
            self.model.ack(own, event)

    async def nack(self, group, index, hours=0, counts=True, final=False):
        event, got = self._take_held(group, index, "nack")
        model = self.model
        own = self.model.groups.get(group)
        if event and (event.erased or own.outcomes[event].state == "running"):
            self._failures += 1
            reason = f"<failure {self._failures}>"
            delay = max(0, hours - 0.5)
            await self._consumers[group].nack(got, reason, delay * 3600, counts, final)
            retry_at = delay and model.now + delay
            model.note_attempt(own, event, "nacked")
            model.fail(own, event, reason, retry_at=retry_at, counts=counts, final=final)

    async def release(self, group, index, started=True):
        event, got = self._take_held(group, index, "release")
        own = self.model.groups.get(group)
        if event and (event.erased or own.outcomes[event].state == "running"):
            started = await self._consumers[group].release(got, started)
            self.model.release(own, event, started=started)

    async def transact(self, group, index, verb, **fields):
        """Ack a delivery together with an effect. That of an erased or stopped event is refused."""
        model = self.model
        own = self.model.groups.get(group)
        effect = Effect(verb, Content(**fields))
        if not own or own.consumer != "native" or model.max_pending or model.effects:
            return
        if verb == "reschedule" and len(model.matches(fields["id"], fields["key"])) > 1:
            return
        if self._is_racy(effect, may_wait=False):
            return
        if model.would_swallow(effect):  # With a delivery, the refusal would be a nack too.
            await self._transact(self.world.db.transaction(), effect)
            return
        event, got = self._take_held(group, index, "transact")
        if event:
            is_stopping = own.outcomes[event].is_stopping
            try:
                await self._transact(got.handle.transaction(), effect)
            except LeaseLost:
                expect("lost lease", event.erased or is_stopping, True)
                model.release(own, event)
            else:
                expect("commit of a stopped job", is_stopping, False)
                model.ack(own, event)

    async def flood(self, group):
        """Check that a limited group passes over many expired events at little cost each."""
        model = self.model
        own = self.model.groups.get(group)
        if self.world.cluster or not own or own.consumer != "http" or len(model.events) > FLOOD:
            return
        await self.limit_group("native", group, 5, None)
        content = Content(None, "flood", 0, model.now - 1.5, model.now - 0.5)
        times = {"schedule_ts": to_ms(content.at), "expires_ts": to_ms(content.expires)}
        stale = Event(payload=b"", key=content.key, meta={"h": ""}, **times)
        await self.world.db.publish_many(TOPIC, [stale] * FLOOD)
        model.flood(content, FLOOD)
        calls = Counter()
        sys.setprofile(lambda _frame, kind, _arg: calls.update([kind]))
        try:
            got = not model.deliverable(own) and await self._consumers[group].receive(1)
        finally:
            sys.setprofile(None)
        expect("delivery", got or None, None)
        # A small world lists one event of a limited key, and reads the flood again for the next few.
        passes = 2 if own.key_rate or own.key_concurrency else 1
        expect("cost of expired events", calls["call"], range(passes * FLOOD * CALLS_PER_EVENT))

    async def _close(self, group):
        """Have a native consumer leave, which releases the events that it holds."""
        if self._consumers[group].is_open:
            await self._consumers[group].close()
            for event in self.model.running(own := self.model.groups[group]):
                self.model.release(own, event)
            self._drop_held(group)
            await trio.sleep(0.03)

    async def _close_all(self):
        for group in self._consumers:
            await self._close(group)

    # ---- time and faults ---------------------------------------------------------------------

    async def advance(self, hours, extended=None):
        model = self.model
        has_webhook = any(one.consumer == "webhook" for one in model.groups.values())
        waiting = {one.content.id for one in model.effects if one.verb in {"replace", "keep"}}
        if has_webhook and any(one.content.id in waiting for one in model.pending()):
            return  # The webhook may or may not start that event before the effect arrives.
        self._cover("advance", model.events)
        await self.jobs.leave()
        await self._close_all()
        await self.world.revive()
        # Suspending a cluster may change its leaders, before or after the leases run out.
        while self.world.cluster and self.held:
            await self.step("nack", {"group": next(iter(self.held))[0], "index": 0})
        # It also breaks connections, and a webhook's pull could lose its leases with one.
        active = (one for one in model.groups.values() if self.world.cluster and not one.paused)
        webhooks = [one.name for one in active if one.consumer == "webhook"]
        for name in webhooks:
            await self.world.db.pause_group(TOPIC, name)
        await trio.sleep(0.3)  # For acks that nobody awaits.
        if model.settings.cleanup == "compact":
            await audit.fired(self.world, model)
        await self.world.advance_to(model.now + hours)
        if model.settings.cleanup != "keep" or model.settings.forgets:
            await self.world.age()
        for name in webhooks:
            await self.world.db.resume_group(TOPIC, name)
        await self._note_new_leaders()
        before = len(model.fired[0]), len(model.logs[0])
        model.advance(hours, extended)
        if model.effects:
            self._posts.update(event.content.payload for event in model.settle())
            await eventually(audit.raced, self.world, model, *before)
        await self._schedules.advance(hours)
        await self.jobs.advance(hours)
        # Only a retry that is still waiting can be acked late. An extended lease goes on.
        self.held = {
            (name, event): got
            for (name, event), got in self.held.items()
            if model.state(model.groups[name], event) == "retrying" or (name, event) == extended
        }
        if model.settings.cleanup != "keep":
            self._posts.update(event.content.payload for event in model.settle())
            await eventually(audit.fired, self.world, model)

    async def outlast(self, index):
        """A lease that was extended over HTTP outlasts a planned restart and an ack timeout (I44)."""
        model = self.model
        pulled = [
            (name, event)
            for name, event in self.held
            if model.groups[name].consumer == "http"
            if model.state(model.groups[name], event) == "running" and not event.erased
        ]
        if self.world.cluster or not pulled:
            return
        name, event = place = pulled[index % len(pulled)]
        await self._consumers[name].extend(self.held[place], lease_s=1.5 * HOUR_MS / 1000)
        await self.restart("stop", event.partition, resume=True)
        await self.advance(1, extended=place)
        await self.nack(name, [one for own, one in self.held if own == name].index(event))

    async def step_clock(self, hours, partition):
        """Put a leader's clock ahead for less than `clock_step_hold`, which changes nothing."""
        node = await self.world.leader(partition)
        node.wall.offset_ms += hours * HOUR_MS
        await trio.sleep(0.2 if self.world.cluster else 1)  # A cluster keeps its leaders.
        node.wall.offset_ms -= hours * HOUR_MS

    async def restart_proxy(self, seconds):
        """Cut the subscribers off for less than `reconnect_grace`. Running events go on (I31)."""
        await trio.sleep(0.3)
        await self.world.proxy.restart(seconds)
        await trio.sleep(3)  # The client waits between its attempts to connect.
        await self._resume_all()

    async def overload(self, via):
        """An overloaded node refuses a publish, and stores nothing. Running events go on (I42)."""
        await trio.sleep(0.3)
        await self.world.db.count_pending(TOPIC)  # A new connection would get no turn either.
        with ExitStack() as stack:
            for machine in self.world.machines:
                if machine.running:
                    stack.enter_context(overloaded(machine.node.admission))
            refusal = await self._via(via).publish_refused()
        expect("publish to an overloaded node", refusal, "overloaded")
        await trio.sleep(0.3)

    async def restart(self, how, partition, resume=False):
        """Restart a leader. With `resume`, the consumers stay, and keep what they are running."""
        if (self.world.cluster and how == "restore") or self._effects_await_starts():
            return
        self._cover("restart", self.model.events)
        resume = resume and how != "restore"
        if not resume:
            await self._close_all()
        await trio.sleep(0.3)
        for status in await self.world.restart(how, partition):
            expect("a request during a restart", status, 200)
        if how == "stop":  # The receipts of pulled events outlast the grace period then.
            await self._outwait_grace()
        resumed = await self._resume_all() if resume or how == "stop" else ()
        await self._outwait_grace()
        await self._note_new_leaders(
            resumed, restarted=not self.world.cluster, is_orderly=how == "stop"
        )
        await self.jobs.after_restart()
        for group in self.model.groups.values():
            if how == "restore" and group.consumer == "webhook":  # Backups leave out its secret.
                await self.world.db.webhooks.rotate(TOPIC, group.name)
        while how == "restore" and self.held:  # Only pulled events are still held.
            (name, _), got = self.held.popitem()
            expect("ack from before a restore", await self._consumers[name].try_ack(got), False)

    async def strand(self, **fields):
        """Lose a publish with its leader, which keeps a copy when it returns."""
        content = Content(**fields)
        if self.world.cluster:
            await self._close_all()
            await trio.sleep(0.3)
            await self.world.strand(self.model.home(content.id, content.key), http_event(content))
            self.model.note_texts(content)
            await self._outwait_grace()
            await self._note_new_leaders()

    async def _resume_all(self):
        """Extend the lease of every running event, which must succeed. Return those events."""
        model = self.model
        running = [
            (name, event)
            for name, event in self.held
            if model.groups[name].outcomes[event].state == "running"
        ]
        for name, event in running:
            await self._consumers[name].extend(self.held[name, event])
        return running

    async def _outwait_grace(self):
        if any(group.consumer != "native" for group in self.model.groups.values()):
            await trio.sleep(GRACE_S + 0.1)
        elif any(consumer.is_open for consumer in self._consumers.values()):
            await trio.sleep(0.5)  # Subscribers end it early.

    async def _note_new_leaders(self, resumed=(), *, restarted=False, is_orderly=False):
        before, self._epochs = self._epochs, await self.world.epochs()
        for partition, epoch in enumerate(self._epochs):
            if restarted or epoch != before[partition]:
                self.model.change_leader(partition, resumed, is_orderly=is_orderly)
                self.held = {
                    (name, event): got
                    for (name, event), got in self.held.items()
                    if not (event.erased and event.partition == partition)
                }

    async def audit(self, fetch=None):
        self._cover("audit", self.model.events)
        await audit.everything(self.world, self.model)
        await self._schedules.audit()
        for priorities in self._priorities.values():
            await priorities.audit()
        if fetch is not None:
            await audit.fetched(self.world, self.model, fetch % len(self.model.logs))
