"""What a user of one topic can observe, written from the manual. It imports nothing of the product.

Times are hours since the program began. Calls are made on the hour and deadlines lie at half past, so
no answer depends on timing. A method returns the set of answers that the manual allows, or a `range`
for a count. The README lists the decisions taken where the manual is silent.
"""

import zlib
from collections import Counter, deque
from dataclasses import dataclass, field, replace

#: If an id names several events, the first of these outcomes is the answer.
PRECEDENCE = ("rescheduled", "partly_cancelled", "cancelled", "already_fired", "not_found")
UNFINISHED = ("waiting", "running", "retrying")
#: The status of a job in each state whose name differs (I45).
STATUSES = {
    "acked": "succeeded",
    "dead": "failed",
    "withdrawn": "cancelled",
    "stopped": "cancelled",
}
TASKS = ("mail", "bill")
STORY_FAILURES = 10
#: A fair group may deliver one key this often while another waits: the other may have just arrived.
TURNS_AHEAD = 2
#: A `key_rate` that allows one delivery between two jumps of the clock. Faster ones only delay.
SLOW_RATE = 1 / 1800
#: The hours that a step takes, which only order the deadlines of `max_wait`.
_STEP_HOURS = 1e-6


@dataclass(frozen=True)
class Settings:
    """The topic's settings. The ack timeout is half an hour, and the backoff is negligible."""

    partitions: int = 1
    max_attempts: int = 3
    #: "keep", "delete" or "compact".
    cleanup: str = "keep"
    #: Whether the dedup window is short although the topic keeps everything.
    forgets: bool = False

    @property
    def window(self):
        """The dedup window, which is also the retention and the lifetime of a tombstone."""
        return 10_000.5 if self.cleanup == "keep" and not self.forgets else 2.5


@dataclass(frozen=True)
class Content:
    """An event as its producer sends it. Number 0 has an empty payload."""

    id: str | None
    key: str | None
    number: int
    at: float | None = None
    expires: float | None = None
    #: Only for a replacement.
    max_wait: float | None = None
    #: "started", for a replacement or a keep that also applies to fired events.
    until: str | None = None

    @property
    def payload(self):
        return f"<payload {self.number}>".encode() if self.number else b""

    def repeats(self, other):
        """Tell whether it has the same content. Times count only if both were given by `at`."""
        times = [(one.at, one.expires) for one in (self, other)]
        if None in {self.at, other.at}:
            times = [one.expires is None for one in (self, other)]
        return (self.key, self.number, times[0]) == (other.key, other.number, times[1])

    @property
    def header(self):
        return f"<header {self.number}>" if self.number else ""

    @property
    def task(self):
        """The job's name, which every third event lacks."""
        return TASKS[self.number % 3 - 1] if self.number % 3 else None


@dataclass(eq=False)
class Event:
    content: Content
    partition: int
    offset: int
    published: int
    due: float
    #: The only group that receives it, if it is a copy that retries a dead letter.
    only_for: str | None = None
    state: str = "pending"
    #: Its number in the delivery order, once it has fired.
    position: int | None = None
    ended: int | None = None
    #: The number of the step that cancelled it.
    cancel_step: int = 0
    #: Whether a bulk cancel did, and whether a later cancel has named it.
    in_bulk: bool = False
    cancelled_again: bool = False
    erased: bool = False
    #: Withdrawn from all groups, present and future.
    withdrawn: bool = False
    #: It had expired when it was withdrawn, so a group may report either.
    withdrawn_late: bool = False
    #: The groups that it was withdrawn from, including deleted ones.
    withdrawn_from: list = field(default_factory=list)
    #: Retention or compaction is allowed to remove it, and has been seen to.
    removable: bool = False
    removed: bool = False
    #: A tombstone must be readable until then.
    needed_until: float = 0
    #: A later event had taken its id before a split parted them.
    is_shadowed: bool = False
    #: The latest due time of its replacements.
    deadline: float | None = None

    @property
    def key(self):
        return self.content.key

    @property
    def is_tombstone(self):
        return self.key is not None and not self.content.number


@dataclass
class Outcome:
    """What became of an event in one group."""

    state: str = "waiting"
    #: The running attempt or the next one, and the next one as far as the log knows.
    attempt: int = 1
    logged_attempt: int = 1
    retry_at: float = 0
    counted: int = 0
    failures: list = field(default_factory=list)
    #: What its consumer has reported with the ack.
    reported: str | None = None
    result: str | None = None
    #: The state in which it had ended, before a reset moved its group beyond it.
    settled_as: str | None = None
    #: The attempts that their consumers have acked or nacked in time, each with how it ended.
    attempts: list = field(default_factory=list)
    #: The first attempt after it was last run again, which ends its expiry. Or 0.
    rerun_attempt: int = 0
    #: "purged" or "retried", if that has become of its dead letter.
    resolved: str | None = None
    #: The copy that retries its dead letter, which the story follows.
    successor: Event | None = None
    #: Whether a running attempt was asked to stop. It is then the last.
    is_stopping: bool = False
    #: Its lease was lost with a leader, so it may count as lag until a consumer joins.
    lingers: bool = False


@dataclass(eq=False)
class Group:
    name: str
    mode: str
    #: "native", "http" or "webhook".
    consumer: str
    outcomes: dict = field(default_factory=dict)
    paused: bool = False
    has_history: bool = False
    concurrency: int | None = None
    key_concurrency: int | None = None
    key_rate: float | None = None
    #: Each (partition, key) that has had a delivery in this hour, under this rate and leader.
    #: The value tells whether an orderly change of leader has logged that.
    served: dict = field(default_factory=dict)
    #: How often each key was delivered while (partition, other key) has been waiting.
    overtaken: dict = field(default_factory=dict)


@dataclass(eq=False)
class Letter:
    content: Content
    group: str
    #: None for a transaction's effect, as is `outcome`.
    event: Event | None = None
    outcome: Outcome | None = None
    reason: str = ""
    listed: bool = True
    erased: bool = False


@dataclass(frozen=True)
class Effect:
    """A transaction's "publish", "replace", "keep", "cancel" or "reschedule" (to `content.at`)."""

    verb: str
    content: Content
    #: The hour of its call, once it is committed.
    called: int | None = None


class Model:
    def __init__(self, settings):
        self.settings = settings
        self.now = 0
        self.step = 0
        self.logs = [[] for _ in range(settings.partitions)]
        #: The fired events of each partition, in delivery order.
        self.fired = [[] for _ in range(settings.partitions)]
        #: The next offset and the next position of each partition. A split leaves gaps below them.
        self._offsets = [0] * settings.partitions
        self._positions = [0] * settings.partitions
        #: The partition counts before each split, and the time of the last one.
        self._former_counts = []
        self._split_at = None
        self.groups = {}
        self.letters = []
        #: When each fired event was last seen to be unfinished in some group.
        self._ends = {}
        self.max_pending = 0
        #: Committed effects that wait for `max_pending`.
        self.effects = deque()
        #: The texts that belong to each key, and those that must leave the disks.
        self.texts = {}
        self.erased_texts = set()
        #: Until then, consumers may hold events under leases that the node has forgotten.
        self.leases_unknown_until = 0
        #: The last events of the keys whose older values were still stored at the latest look.
        self._unmet = []

    # ---- finding events ----------------------------------------------------------------------

    @property
    def events(self):
        return [event for log in self.logs for event in log]

    def home(self, message_id, key):
        return zlib.crc32((key or message_id).encode()) % len(self.logs)

    def holder(self, partition, message_id):
        """Return the event that an id names in a partition, while it is remembered."""
        event = self._newest(partition, message_id)
        return event if event and (self._is_reserved(event) or self._is_recent(event)) else None

    def named(self, message_id, key):
        """Return the events that a lookup or a cancel finds. Unfinished ones never age (I38)."""

        def find(partition, message_id):
            old = self.old_of(partition, message_id)
            return self.holder(partition, message_id) or next(reversed(old), None)

        return self.matches(message_id, key, find=find)

    def old_of(self, partition, message_id):
        """Return an id's unfinished events that fired before the dedup window."""
        return [
            one
            for one in self.fired[partition]
            if one.content.id == message_id and not (one.only_for or one.erased)
            if not self._is_recent(one)
            if any(self.state(group, one) in UNFINISHED for group in self.groups.values())
        ]

    def may_be_found(self, message_id):
        """Tell whether an id has an old event that a lookup may find or miss; see the README."""
        late = (one for one in self.events if one.content.id == message_id and one.state == "fired")
        return any(map(self._has_ended_lately, late)) or any(
            one.content.id == message_id
            and (one.is_shadowed or not self._is_recent(one))
            and (outcome.lingers or outcome.state in UNFINISHED or one.withdrawn)
            and (
                self.state(group, one) not in UNFINISHED
                or self._is_recent(one)
                or one.removable
                or self.may_be_kept(one, None)
            )
            for group in self.groups.values()
            for one, outcome in group.outcomes.items()
        )

    def matches(self, message_id, key, home=None, find=None):
        """Return the remembered events of an id and an optional key, the home partition's first."""
        home = self.home(message_id, key) if home is None else home
        order = sorted(range(len(self.logs)), key=lambda partition: partition != home)
        found = [(find or self.holder)(partition, message_id) for partition in order]
        found = [one for one in found if one and not one.erased and key in {None, one.key}]
        # An old event hides no other, and comes last.
        recent = [one for one in found if one is self.holder(one.partition, message_id)]
        is_exact = recent and (recent[0].partition, recent[0].key) == (home, key)
        return recent[:1] if is_exact else sorted(found, key=lambda one: one not in recent)

    def pending(self, key=None, end=None, task=None):
        found = [
            one for one in self.events if one.state == "pending" and _within(one, key, end, task)
        ]
        return sorted(found, key=lambda one: (one.due, one.offset, one.partition))

    def _newest(self, partition, message_id):
        own = (one for one in reversed(self.logs[partition]) if not one.only_for)
        newest = next((one for one in own if one.content.id == message_id), None)
        return None if newest is None or newest.is_shadowed else newest

    def unfinished_of(self, partition, message_id):
        """Return an id's remembered, fired events that a group has yet to finish."""
        return [
            event
            for event in self._fired_of(partition, message_id)
            if not (event.withdrawn or (self.is_expired(event) and not self._is_rerun(event)))
            if not self.groups
            or any(group.outcomes[event].state in UNFINISHED for group in self.groups.values())
        ]

    def _fired_of(self, partition, message_id):
        own = (one for one in self.logs[partition] if one.content.id == message_id)
        own = (one for one in own if not one.is_shadowed)
        return [
            one for one in own if one.state == "fired" and not one.only_for and self._is_recent(one)
        ]

    def _is_reserved(self, event):
        return event.state == "pending" or self.now - event.published < self.settings.window

    def _has_ended_lately(self, event):
        """Tell whether an event fired before the dedup window, and one up to it ended inside that.

        Events that fire at one time in a partition are forgotten together.
        """
        return not self._is_recent(event) and any(
            other.position <= event.position
            or (other.partition, other.ended) == (event.partition, event.ended)
            for other, ended in self._ends.items()
            if self.now - ended <= self.settings.window
        )

    def _is_recent(self, event):
        return self.now - event.ended < self.settings.window

    # ---- publishing --------------------------------------------------------------------------

    def publish(self, content, partition=None):
        """Return "stored", "conflict", "invalid", or "duplicate" with the original's state."""
        partition = self.home(content.id, content.key) if partition is None else partition
        self.note_texts(content)
        if old := self.holder(partition, content.id):
            if self._is_duplicate(content, old):
                return f"duplicate {old.state}"
            if self._is_reserved(old):
                return "conflict"
        if self._is_stale(content):
            return "invalid"
        self._store(content, partition)
        return "stored"

    def age(self, content):
        """Return the hours since a duplicate's original was stored."""
        return self.now - self.holder(self.home(content.id, content.key), content.id).published

    def produce(self, content, partition, knows_count=False):
        """Publish a Kafka producer's record. After a split, it may be stored in another partition."""
        if not self._former_counts:
            return self.publish(content, partition)
        # The next step of time ends the forwarding.
        if content.key and self.now == self._split_at and not knows_count:
            checksum = zlib.crc32(content.key.encode())
            if any(checksum % count == partition for count in self._former_counts):
                partition = checksum % len(self.logs)
        for old in self.matches(content.id, content.key, partition):
            if old.key == content.key and (
                self._is_reserved(old) or self._is_duplicate(content, old)
            ):
                return self.publish(content, old.partition)
        return self.publish(content, partition)

    def replace(self, content, called=None, *, fires=True):
        """Store an event and cancel its predecessor, unless that is another key's timer.

        A predecessor that has fired since the hour of the call is withdrawn where it has not started.
        """
        home = self.home(content.id, content.key)
        self.note_texts(content)
        if self.waits_too_long(content):
            return "invalid"
        old = self._timer(content)
        if _is_foreign(old, content):
            return "conflict"
        if self._is_stale(content):
            return "invalid"
        placed = [one for one in self.matches(content.id, content.key) if one.key == content.key]
        for event in filter(None, [old, *placed]):
            self._cancel(event)
        last = self.holder(home, content.id)
        for event in self.unfinished_of(home, content.id):
            if content.until and event.key == content.key:
                self._withdraw(event, "retries")
            elif event is last and _was_pending(event, content, called):
                self._withdraw(event, "queued")
        deadline = self._deadline(old, content.max_wait)
        if deadline and content.at:
            content = replace(content, at=min(content.at, deadline))
        self._store(content, home, fires=fires).deadline = deadline
        return "stored"

    def keep(self, content, called=None, *, fires=True):
        """Store an event unless its id is pending in its home partition, whatever the content."""
        self.note_texts(content)
        if old := self._timer(content):
            return "conflict" if _is_foreign(old, content) else "duplicate pending"
        if self._awaits_start(content, called):
            return "duplicate fired"
        if self._is_stale(content):
            return "invalid"
        self._store(content, self.home(content.id, content.key), fires=fires)
        return "stored"

    def _awaits_start(self, content, called):
        """Tell whether a keep can rely on its id's last fired event, which waits in every group."""
        home = self.home(content.id, content.key)
        last = self.holder(home, content.id)
        if content.until:
            last = next(reversed(self._fired_of(home, content.id)), None)
        if last not in self.unfinished_of(home, content.id) or last.key != content.key:
            return False
        waits = all(group.outcomes[last].state == "waiting" for group in self.groups.values())
        # Without a group, a reader such as a replay may already have seen the event.
        return waits and bool(
            content.until or (self.groups and _was_pending(last, content, called))
        )

    def commit_late(self, effects, called):
        """Apply a burst of one id and key, whose calls were made before any of its due times."""
        for effect in effects:
            if getattr(self, effect.verb)(effect.content, called, fires=False) == "conflict":
                self.letters.append(Letter(effect.content, f"({effect.verb})"))
        self._fire()

    def waits_too_long(self, content):
        return (content.max_wait or 0) > self.settings.window

    def _timer(self, content):
        """Return the pending event that has the id of `content` in its home partition, if any."""
        old = self.holder(self.home(content.id, content.key), content.id)
        return old if old and old.state == "pending" else None

    def _deadline(self, old, max_wait):
        """Return a replacement's deadline. One that a rescheduled event has outlived is over."""
        inherited = old and old.deadline
        own = max_wait and self.now + self.step * _STEP_HOURS + max_wait
        return min((one for one in (inherited, own) if one and one > self.now), default=None)

    def flood(self, content, count):
        """Store many copies of an event, under generated ids."""
        for _ in range(count):
            self._store(content, self.home(None, content.key))

    def is_full_for(self, effect):
        """Tell whether `max_pending` keeps an effect from being applied now."""
        content = effect.content
        if not 0 < self.max_pending <= len(self.pending()) or (content.at or 0) <= self.now:
            return False
        old = self.holder(self.home(content.id, content.key), content.id)
        if effect.verb == "keep" and self._awaits_start(content, effect.called):
            return False
        if effect.verb in {"replace", "keep"}:
            return not (old and old.state == "pending")
        return effect.verb == "publish" and not (
            old and (self._is_reserved(old) or self._is_duplicate(content, old))
        )

    def would_swallow(self, effect):
        """Tell whether an effect is a publish that an ended event of its id and key would stop."""
        content = effect.content
        old = self.holder(self.home(content.id, content.key), content.id)
        if effect.verb != "publish" or not old or old.state == "pending" or old.erased:
            return False
        is_taken = self._is_reserved(old) or self._is_duplicate(content, old)
        return is_taken and old.content.key == content.key

    def transact(self, effect):
        """Commit an effect. Return its answer as a separate call, or None if it has to wait."""
        self.note_texts(effect.content)
        if self.effects or self.is_full_for(effect):
            self.effects.append(replace(effect, called=self.now))
            return None
        return self._apply(effect)

    def note_texts(self, content):
        """Record that the payload and header of `content` were sent, so that disks may hold them."""
        if content.number:
            texts = {content.payload.decode(), content.header}
            self.texts.setdefault(content.key, set()).update(texts)
            self.erased_texts -= texts

    def _apply(self, effect):
        content = effect.content
        if effect.verb == "cancel":
            return self.cancel(
                content.id, content.key, events=self.matches(content.id, content.key)
            )
        if effect.verb == "reschedule":
            answer = self.reschedule(content.id, content.key, content.at, self.matches)
            has_failed = answer == {"invalid"}
        else:
            called = [] if effect.verb == "publish" else [effect.called]
            answer = getattr(self, effect.verb)(content, *called)
            has_failed = answer in {"conflict", "invalid"}
        if has_failed:
            self.letters.append(Letter(content, f"({effect.verb})"))
        return answer

    def _is_duplicate(self, content, old):
        has_same_time = content.at is not None and content.at == old.content.at
        is_same = content.repeats(old.content) and not old.erased
        return is_same and (self._is_reserved(old) or has_same_time)

    def _is_stale(self, content):
        return content.at is None and content.expires is not None and content.expires <= self.now

    def _store(self, content, partition, only_for=None, *, fires=True):
        due = self.now if content.at is None else content.at
        event = self._append(content, partition, due, only_for)
        if fires:
            self._fire()
        return event

    def _append(self, content, partition, due, only_for=None):
        event = Event(content, partition, self._offsets[partition], self.now, due, only_for)
        self._offsets[partition] += 1
        self.logs[partition].append(event)
        return event

    def _fire(self):
        for event in self.pending(end=self.now + 0.25):
            event.state = "fired"
            event.ended = self.now
            event.position = self._positions[event.partition]
            self._positions[event.partition] += 1
            self.fired[event.partition].append(event)
            for group in self.groups.values():
                group.outcomes[event] = Outcome()

    # ---- changing events ---------------------------------------------------------------------

    def cancel(self, message_id, key, reach="pending", events=None):
        """Cancel the events of an id. `reach` is "pending", "queued", "retries" or "running"."""
        answers = []
        for event in self.named(message_id, key) if events is None else events:
            event.cancelled_again |= event.state == "cancelled"
            self._cancel(event)
            if event.state == "cancelled":
                own = {"cancelled"}
            else:
                own = {"already_fired"} if reach == "pending" else self._take(event, reach)
            for earlier in () if reach == "pending" else self.earlier(event, key):
                others = self._take(earlier, reach, follows_letters=False)
                own = {a if a == b else "partly_cancelled" for a in own for b in others}
            answers.append(own)
        return self._combined(answers, message_id, key)

    def cancel_at(self, event, reach):
        """Withdraw one fired event by its partition and offset, and no other of its id."""
        return self._take(event, reach)

    def earlier(self, newest, key):
        """Return the unfinished events that had the id of `newest`, under `key` if that is given."""
        events = self.unfinished_of(newest.partition, newest.content.id)
        events += self.old_of(newest.partition, newest.content.id)
        return [one for one in events if one is not newest and key in {None, one.key}]

    def cancel_from_kafka(self, message_id, key, partition):
        """Apply a record with a null value. Without a key, it reaches every partition."""
        everywhere = (self.holder(index, message_id) for index in range(len(self.logs)))
        events = self.matches(message_id, key, partition) if key else filter(None, everywhere)
        self.cancel(message_id, key, events=list(events))

    def reschedule(self, message_id, key, at, find=None):
        due = self.now if at is None else at
        events = (find or self.named)(message_id, key)
        if any(self.outlives(event, due) for event in events):
            return {"invalid"}
        names = {"pending": "rescheduled", "cancelled": "cancelled", "fired": "already_fired"}
        answers = [{names[event.state]} for event in events]
        for event in events:
            event.due = due if event.state == "pending" else event.due
        self._fire()
        return self._combined(answers, message_id, key)

    def outlives(self, event, due):
        """Tell whether moving an event to `due` is refused because of its expiry."""
        return event.state == "pending" and due >= (event.content.expires or float("inf"))

    def cancel_where(self, key, end, reach="pending", task=None):
        """Cancel the events of a key and a name, or all, that are due before `end`. Count them."""
        least = most = len(pending := self.pending(key, end, task))
        for event in self.events if key is not None and end is None and task is None else ():
            event.cancelled_again |= event.state == "cancelled" and event.key == key
        for event in pending:
            self._cancel(event)
            event.in_bulk = True
        for event in self.events if reach != "pending" else ():
            if event.state != "fired" or event.erased or not _within(event, key, end, task):
                continue
            if event.withdrawn:
                most += event.withdrawn_late  # Its groups may have ended it as expired instead.
                continue
            is_unsure = self.is_expired(event) or event.removable
            if self._takers(event, reach) or self._stoppers(event, reach) or not self.groups:
                self._withdraw(event, reach)
                least = least + (not is_unsure)
                most = most + 1
            elif event.only_for:  # Other groups count until they have passed over it.
                most += 1
        return range(least, most + 1)

    def _cancel(self, event):
        if event.state == "pending":
            event.state = "cancelled"
            event.ended = self.now
            event.cancel_step = self.step

    def restorable(self, since_step, key):
        """Return the events cancelled from that step on that can be restored, overdue or not."""
        return [
            event
            for event in sorted(self.events, key=lambda one: one.cancel_step)
            if event.state == "cancelled"
            and event.cancel_step >= since_step
            and key in {None, event.key}
            and not (event.erased or self.is_expired(event) or self._is_used_at_home(event))
            and self.holder(event.partition, event.content.id) is event
        ]

    def _is_used_at_home(self, event):
        other = self.holder(self.home(event.content.id, event.key), event.content.id)
        return other not in {None, event} and other.key == event.key and not other.erased

    def restore(self, since_step, key, overdue, dry_run, by_id=False):
        """Return how many events are restored and how many stay overdue, or "conflict".

        `by_id` undoes only the bulk cancel of that step.
        """
        events = self.restorable(since_step, key)
        if by_id:
            own = (one for one in events if one.in_bulk and one.cancel_step == since_step)
            events = [one for one in own if not one.cancelled_again]
        late = [one for one in events if one.due <= self.now and overdue != "deliver"]
        if late and overdue is None and not dry_run:
            return "conflict"
        wanted = [one for one in events if one not in late]
        for event in () if dry_run else wanted:
            self._append(event.content, event.partition, event.due)
        self._fire()
        return len(wanted), len(late)

    def _combined(self, answers, message_id, key):
        """Return the possible results of a change, given those of each event that it matched."""
        results = {"not_found"}
        for own in answers:
            results = {min(a, b, key=PRECEDENCE.index) for a in results for b in own}
        # A forgotten id may still be reported with its last state.
        for partition in range(len(self.logs)):
            old = self._newest(partition, message_id)
            if old and not self.holder(partition, message_id) and key in {None, old.key}:
                state = "cancelled" if old.state == "cancelled" else "already_fired"
                results |= {min(one, state, key=PRECEDENCE.index) for one in results}
        return results

    def _take(self, event, reach, *, follows_letters=True):
        """Withdraw a fired event that was named by its id, and return the possible outcomes."""
        stopped = False
        for group in self.groups.values() if reach != "queued" and follows_letters else ():
            last, outcome = self.latest(group, event)
            if last is not event:
                outcome.state = "withdrawn" if _is_queued(outcome, reach) else outcome.state
                outcome.is_stopping |= reach == "running" and outcome.state == "running"
                stopped |= _is_given_up(outcome)
        self._withdraw(event, reach)
        if event.withdrawn:
            return {"cancelled"}
        if stopped:
            return {"partly_cancelled"}
        answers = {"already_fired"}
        if any(_is_given_up(group.outcomes[event]) for group in self.groups.values()):
            answers = {"partly_cancelled"}
        elif any(group not in self.groups.values() for group in event.withdrawn_from):
            answers.add("partly_cancelled")
        return answers | {"already_fired"} if event.withdrawn_late else answers

    def may_seem_unstarted(self, event):
        """Tell whether an event has expired after attempts that left no failure in the log."""
        outcomes = [
            group.outcomes[event] for group in self.groups.values() if event.state == "fired"
        ]
        released = (one.state == "retrying" and not one.failures for one in outcomes)
        return self.is_expired(event) and any(released)

    def _takers(self, event, reach):
        """Return the outcomes in the groups that a withdrawal takes an event from."""
        own = (g.outcomes[event] for g in self.groups.values() if event.only_for in {None, g.name})
        return [outcome for outcome in own if _is_queued(outcome, reach)]

    def _stoppers(self, event, reach):
        """Return the outcomes in the groups whose running attempts a cancel stops."""
        own = (group.outcomes[event] for group in self.groups.values() if reach == "running")
        return [one for one in own if one.state == "running" and not one.is_stopping]

    def _withdraw(self, event, reach):
        if event.withdrawn:
            return
        outcomes = [group.outcomes[event] for group in self.groups.values()]
        for outcome in self._stoppers(event, reach):
            outcome.is_stopping = True
        for outcome in self._takers(event, reach):
            outcome.state = "withdrawn"
            event.withdrawn_late |= self.is_expired(event)
        groups = self.groups.values()
        for group in groups:  # An event that has ended may use up its key's turn.
            group.overtaken.pop((event.partition, event.key), None)
        event.withdrawn_from += [one for one in groups if _is_given_up(one.outcomes[event])]
        event.withdrawn |= not any(map(_has_started, outcomes))

    # ---- groups ------------------------------------------------------------------------------

    def create_group(self, name, mode, consumer, start):
        self.groups[name] = Group(name, mode, consumer)
        self._place(self.groups[name], start)

    def reset_group(self, name, to):
        """Move a group. Only the outcomes from its target on are undone."""
        group = self.groups[name]
        former = group.outcomes
        self._place(group, to)
        for event, old in former.items() if to == "latest" else ():
            ended = None if old.state in {*UNFINISHED, "skipped"} else old.state
            ended = old.settled_as or ended
            if ended == "dead" and old.successor is None:  # Its letter still reaches it.
                old.state = "skipped"
                old.settled_as = ended
                old.lingers = False
                group.outcomes[event] = old
            else:
                group.outcomes[event] = replace(
                    old, state="skipped", settled_as=ended, attempt=1, lingers=False
                )
        self.leases_unknown_until = self.now + 0.5

    def limit_keys(self, group, concurrency, rate):
        """Set or remove a group's limits per key. Return "conflict" if its mode has none."""
        if group.mode != "fair":
            return "conflict" if concurrency or rate else None
        if rate != group.key_rate:
            group.served.clear()
        group.key_concurrency = concurrency
        group.key_rate = rate
        group.overtaken.clear()
        return None

    def _place(self, group, start):
        group.served.clear()
        group.overtaken.clear()
        group.outcomes = {
            event: Outcome("waiting" if start == "earliest" and not event.removed else "skipped")
            for fired in self.fired
            for event in fired
        }

    def _is_rerun(self, event):
        outcomes = (group.outcomes[event] for group in self.groups.values())
        return any(one.rerun_attempt and one.state in UNFINISHED for one in outcomes)

    def is_expired(self, event):
        return event.content.expires is not None and event.content.expires <= self.now

    def state(self, group, event):
        """Return an event's state in a group, as its story tells it."""
        state = group.outcomes[event].state
        if event.withdrawn:
            return "withdrawn"
        if state in UNFINISHED and event.only_for not in {None, group.name}:
            return "skipped"
        is_expired = self.is_expired(event) and not group.outcomes[event].rerun_attempt
        return "expired" if state in {"waiting", "retrying"} and is_expired else state

    def status(self, group, event):
        """Return a job's status. Unlike its state, that outlasts a reset beyond it."""
        state = self.state(group, event)
        outcome = group.outcomes[event]
        state = outcome.settled_as or state if state == "skipped" else state
        noted = {"acked": outcome.reported, "dead": outcome.resolved}.get(state)
        return noted or STATUSES.get(state, state)

    def latest(self, group, event):
        """Follow an event through its retried dead letters; return the last and its outcome."""
        while (outcome := group.outcomes[event]).successor is not None:
            event = outcome.successor
        return event, outcome

    def failures(self, group, event):
        outcome = group.outcomes[event]
        later = self.failures(group, outcome.successor) if outcome.successor else []
        return [*outcome.failures, *later][-STORY_FAILURES:]

    def unfinished(self, group):
        """Return the events that a group still has to finish, in delivery order."""
        fired = (event for fired in self.fired for event in fired)
        return [event for event in fired if self.state(group, event) in UNFINISHED]

    def passed_over(self, group):
        """Return the events that have ended, but may count as lag until a consumer reaches them."""
        return [
            event
            for event, outcome in group.outcomes.items()
            if outcome.state in UNFINISHED and self.state(group, event) not in UNFINISHED
        ]

    def lag(self, group):
        least = len(self.unfinished(group))
        gaps = sum(one.removed for one in group.outcomes if self.settings.cleanup == "compact")
        gaps += sum(outcome.lingers for outcome in group.outcomes.values())
        return range(least, least + len(self.passed_over(group)) + gaps + 1)

    def running(self, group):
        return [one for one in self.unfinished(group) if group.outcomes[one].state == "running"]

    # ---- delivery ----------------------------------------------------------------------------

    def deliverable(self, group):
        """Return the events that a consumer may get next."""
        if group.paused or len(self.running(group)) >= (group.concurrency or float("inf")):
            return []
        found = []
        lines = set()
        for event in self.unfinished(group):
            outcome = group.outcomes[event]
            line = event.partition, event.key if group.mode in {"keyed", "fair"} else None
            if group.mode == "keyed":
                is_next = event.key is None or self._may_be_head(group, event)
            elif outcome.state == "waiting":  # First deliveries keep their order.
                is_next = line not in lines
                lines.add(line)
            else:
                is_next = True
            if is_next and outcome.state != "running" and outcome.retry_at <= self.now:
                found.append(event)
        return [event for event in found if not self.is_at_limit(group, event)]

    def _may_be_head(self, group, event):
        """Tell whether an event may be its key's next. A rerun may come before or after others."""
        line = [
            (one, group.outcomes[one])
            for one in self.unfinished(group)
            if (one.partition, one.key) == (event.partition, event.key)
        ]
        waiting = [one for one, outcome in line if outcome.state == "waiting"]
        reruns = [
            one
            for one, outcome in line
            if (outcome.state, outcome.attempt) == ("retrying", outcome.rerun_attempt)
        ]
        begun = [one for one, _ in line if one not in waiting and one not in reruns]
        return event in (begun[:1] or waiting[:1] + reruns)

    def is_at_limit(self, group, event):
        """Tell whether an event's key may start nothing now. Each partition counts for itself."""
        line = event.partition, event.key
        if event.key is None:
            return False
        if group.key_rate == SLOW_RATE and line in group.served:
            return True
        if group.key_concurrency is None:
            return False
        running = [(one.partition, one.key) for one in self.running(group)]
        return running.count(line) >= group.key_concurrency

    def is_owed(self, group):
        """Tell whether a consumer must get an event. An ordered group may wait for running ones."""
        slow = {one.partition for one in self.running(group) if group.mode == "ordered"}
        return any(event.partition not in slow for event in self.deliverable(group))

    def deliver(self, group, event):
        """Start an attempt. Return the keys that this has made to wait for too many turns."""
        group.overtaken.pop((event.partition, event.key), None)
        others = {one.key for one in self.deliverable(group) if one.partition == event.partition}
        # An event that has ended may use up its key's turn.
        others -= {event.key, *(one.key for one in self.passed_over(group))}
        group.outcomes[event].state = "running"
        group.served[event.partition, event.key] = False
        starved = []
        for key in others if group.mode == "fair" and group.consumer == "http" else ():
            turns = group.overtaken.setdefault((event.partition, key), Counter())
            turns[event.key] += 1
            starved += [key] * (turns[event.key] > TURNS_AHEAD)
        return starved

    def ack(self, group, event):
        if group.outcomes[event].state in UNFINISHED:
            group.outcomes[event].state = "acked"

    def report(self, group, event, ended_as, reason):
        """Ack a running attempt together with its ending. A success has `reason` as its result."""
        outcome = group.outcomes[event]
        self.texts.setdefault(event.key, set()).update(_quoted(reason))
        if ended_as == "succeeded":
            outcome.result = reason
        elif ended_as != "ignored":
            outcome.failures.append((outcome.attempt, reason))
        outcome.reported = ended_as
        self.ack(group, event)

    def note_attempt(self, group, event, ended_as):
        """Add an attempt that is about to end to the group's history, if it is still running."""
        if group.has_history and (outcome := group.outcomes[event]).state == "running":
            outcome.attempts.append((outcome.attempt, ended_as))

    def fail(self, group, event, reason, *, retry_at=0, counts=True, final=False):
        """End a running attempt with a failure. That of an erased event leaves no trace."""
        outcome = group.outcomes[event]
        if event.erased:
            self.erased_texts.update(_quoted(reason))
            return
        self.texts.setdefault(event.key, set()).update(_quoted(reason))
        outcome.failures.append((outcome.attempt, reason))
        outcome.counted += counts
        is_last = final or (counts and outcome.counted >= self.settings.max_attempts)
        if outcome.is_stopping:
            outcome.state = "stopped"
        elif is_last and (outcome.rerun_attempt or not self.is_expired(event)):
            outcome.state = "dead"
            self.letters.append(Letter(event.content, group.name, event, outcome, reason))
        else:
            outcome.state = "retrying"
            outcome.retry_at = retry_at
            outcome.attempt = outcome.logged_attempt = outcome.attempt + 1

    def release(self, group, event, *, started=True):
        """End a running attempt without a failure. This is not logged."""
        if (outcome := group.outcomes[event]).state == "running":
            outcome.attempt += started
            if not started:  # Its key gets back its turn, and the rate that it has used.
                group.served.pop((event.partition, event.key), None)
                for (partition, _), turns in group.overtaken.items():
                    turns[event.key] -= partition == event.partition and turns[event.key] > 0
            outcome.state = "retrying" if outcome.attempt > 1 else "waiting"
            outcome.state = "stopped" if outcome.is_stopping else outcome.state

    def retry_now(self, group, message_id):
        """Make the waiting retries of an id, or all, due. Return their number."""
        events = [one for one in group.outcomes if message_id in {None, one.content.id}]
        events = [event for event in events if group.outcomes[event].state == "retrying"]
        # A retry that is already due may be in a consumer's buffer.
        sure = [one for one in events if self.state(group, one) == "retrying"]
        if group.consumer == "native":
            sure = [one for one in sure if group.outcomes[one].retry_at > self.now]
        for event in events:
            outcome = group.outcomes[event]
            outcome.retry_at = 0
            outcome.logged_attempt = outcome.attempt
        lingering = sum(outcome.lingers for outcome in group.outcomes.values())
        return range(len(sure), len(events) + lingering + 1)

    def change_leader(self, partition, resumed, *, is_orderly=False):
        """Forget what a partition's leader had not logged: it has restarted, or is another node.

        The `resumed` pairs of group and event go on running, because their consumers report them.
        An orderly change logs the keys' rates.
        """
        if any(group.consumer != "native" for group in self.groups.values()):
            self.leases_unknown_until = self.now + 0.5  # Nobody can ask those that pull.
        for group in self.groups.values():
            group.overtaken.clear()
            for line in [line for line in group.served if line[0] == partition]:
                if is_orderly:
                    group.served[line] = True
                elif not group.served[line]:
                    del group.served[line]
            for event in self.fired[partition]:
                outcome = group.outcomes[event]
                if outcome.state in UNFINISHED and (group.name, event) not in resumed:
                    outcome.attempt = outcome.logged_attempt
                    outcome.state = "waiting" if outcome.attempt == 1 else "retrying"
                    if outcome.is_stopping:
                        outcome.state = "stopped"
                        outcome.lingers = True

    def split(self, factor, running):
        """Multiply the partitions, which changes only the events' partition numbers (I33).

        An event goes to its new home. One that a Kafka producer has placed elsewhere stays. The
        `running` pairs of group and event go on, and their attempts are logged.
        """
        for name, event in running:
            outcome = self.groups[name].outcomes[event]
            outcome.logged_attempt = outcome.attempt
        before = len(self.logs)
        after = before * factor
        self._former_counts.append(before)
        self._split_at = self.now
        for partition in range(before):
            self.change_leader(partition, running, is_orderly=True)
        for group in self.groups.values():
            group.served = {
                (n, key): True for p, key in group.served for n in range(p, after, before)
            }
        events = self.events
        newest = {one: self._newest(one.partition, one.content.id) for one in events}
        for event in events:
            checksum = zlib.crc32((event.key or event.content.id).encode())
            if checksum % before == event.partition:
                event.partition = checksum % after
        for event, last in newest.items():
            event.is_shadowed |= last is None or last.partition != event.partition
        self.logs = [[one for one in events if one.partition == n] for n in range(after)]
        fired = [event for own in self.fired for event in own]
        self.fired = [[one for one in fired if one.partition == n] for n in range(after)]
        self._offsets *= factor
        self._positions *= factor

    def end_position(self, partition):
        return self._positions[partition]

    # ---- dead letters ------------------------------------------------------------------------

    def listed_letters(self):
        return [letter for letter in self.letters if letter.listed]

    def reaches_job(self, letter):
        """Return the possible answers to whether a change of a letter changes its job too (I47)."""
        group = self.groups.get(letter.group)
        if group is None or group.outcomes.get(letter.event) is not letter.outcome:
            return {False}
        if letter.event.removed:
            return {False}
        is_old = self.settings.cleanup != "keep" and not self._is_recent(letter.event)
        return {True, False} if is_old else {True}

    def retry_letter(self, letter, *, reaches_job):
        """Have a letter's job go on in the group that failed. Return how many were retried."""
        if letter.group not in self.groups:
            return 0
        letter.listed = False
        outcome = letter.outcome
        if reaches_job:
            outcome.attempt = outcome.logged_attempt = outcome.rerun_attempt = outcome.attempt + 1
            outcome.state = "retrying"
            outcome.settled_as = None
            outcome.retry_at = outcome.counted = 0
            letter.event.removable = False
        else:
            content = Content(letter.content.id, letter.content.key, letter.content.number)
            outcome.successor = self._store(content, letter.event.partition, letter.group)
        return 1

    def redrive_letter(self, letter):
        """Publish a dead letter that has a key to all groups, under a new id."""
        old = letter.content
        letter.listed = False
        at = old.at if letter.event is None and (old.at or 0) > self.now else None
        self._store(Content(None, old.key, old.number, at), self.home(None, old.key))

    # ---- erasure -----------------------------------------------------------------------------

    def erase(self, key):
        """Erase a key. Return the numbers of its events, its pending events and its dead letters."""
        events = [event for event in self.events if event.key == key and not event.erased]
        letters = [one for one in self.letters if one.content.key == key and not one.erased]
        pending = self.pending(key)
        for event in events:
            self._cancel(event)
            for group in () if event.withdrawn else self.groups.values():
                if event in group.outcomes and group.outcomes[event].state in UNFINISHED:
                    group.outcomes[event].state = "withdrawn"
            event.erased = event.withdrawn = True
        for letter in letters:
            letter.erased = True
            letter.listed = False
        self.effects = deque(
            effect
            for effect in self.effects
            if effect.content.key != key or effect.verb in {"cancel", "reschedule"}
        )
        self.erased_texts |= self.texts.pop(key, set())
        stored = sum(not event.removable for event in events)
        return range(stored, len(events) + 1), len(pending), len(letters)

    # ---- time, retention and compaction ------------------------------------------------------

    def advance(self, hours, extended=None):
        """Let time pass. Leases run out as failed attempts, but for an `extended` (group, event)."""
        running = [(group, one) for group in self.groups.values() for one in self.running(group)]
        for event in self._unmet:  # No pass runs during a jump.
            event.needed_until = self.now + hours + self.settings.window
        self.now += hours
        self._note_unfinished()
        for group in self.groups.values():
            group.served.clear()
        self._fire()
        for group, event in running:
            if (group.name, event) != extended:
                self.fail(group, event, "ack timeout")

    def settle(self):
        """Do what happens by itself after a call. Return the events that webhooks receive."""
        while self.effects and not self.is_full_for(self.effects[0]):
            self._apply(self.effects.popleft())
        posted = []
        for group in self.groups.values():
            while group.consumer == "webhook" and (events := self.deliverable(group)):
                posted.append(events[0])
                self.ack(group, events[0])
            lines = {(event.partition, event.key) for event in self.deliverable(group)}
            group.overtaken = {line: n for line, n in group.overtaken.items() if line in lines}
        self._note_unfinished()
        for event in self.events if self.settings.cleanup != "keep" else ():
            event.removable = event.removable or self._may_remove(event)
        return posted

    def _note_unfinished(self):
        for group in self.groups.values():
            for event, outcome in group.outcomes.items():
                if outcome.state in UNFINISHED or self._ends.get(event) is None:
                    self._ends[event] = self.now

    def may_be_kept(self, event, key):
        """Tell whether a compaction may have put a key's event out of a withdrawal's reach."""
        is_old = event.state == "fired" and not self._is_recent(event)
        is_stored = not (event.removed or event.withdrawn) and key in {None, event.key}
        return self.settings.cleanup == "compact" and is_old and is_stored

    def is_carried(self, event):
        """Tell whether retention may have moved an event, so that a replay by offset omits it."""
        return self.settings.cleanup != "keep" and self.now - event.published > self.settings.window

    def _may_remove(self, event):
        if event.state == "pending" or self._is_recent(event):
            return False
        if event.state == "cancelled":
            return True
        if any(self.state(group, event) in UNFINISHED for group in self.groups.values()):
            return False
        if self.settings.cleanup == "delete" or event.withdrawn or event.only_for:
            return True
        return event.is_tombstone or bool(self._successors(event))

    def _successors(self, event):
        """Return the later events that give the key of `event` another value."""
        fired = self.fired[event.partition]
        later = fired[fired.index(event) + 1 :] if event.key else ()
        return [
            one for one in later if one.key == event.key and not (one.withdrawn or one.only_for)
        ]

    def saw_race(self, first, stored, offsets):
        """Learn the order in which the only partition has fired its events from position `first` on.

        Overdue timers and effects race with the other effects that waited, whose offsets begin at
        `stored`. Return False unless the same events have fired, and the timers in their order.
        """
        wanted = [one.offset for one in self.fired[0][first:]]
        timers = [[one for one in order if one < stored] for order in (offsets, wanted)]
        if sorted(offsets) != sorted(wanted) or timers[0] != timers[1]:
            return False
        self.fired[0][first:] = [self.logs[0][offset] for offset in offsets]
        for position, event in enumerate(self.fired[0]):
            event.position = position
        return True

    def saw_fired(self, seen):
        """Learn which fired events are still stored. Return those that are wrongly missing."""
        missing = []
        self._unmet = []
        for event in (event for fired in self.fired for event in fired if not event.erased):
            event.removed = event not in seen
            if not event.removed:
                if self.settings.cleanup == "compact" and not event.is_tombstone:
                    for last in self._successors(event)[-1:]:
                        last.needed_until = self.now + self.settings.window
                        self._unmet.append(last)
                continue
            is_needed = event.needed_until > self.now and not self._successors(event)
            if not event.removable or (is_needed and not event.withdrawn):
                missing.append(event)
            for group in self.groups.values():
                if group.outcomes[event].state in UNFINISHED:
                    group.outcomes[event].state = "skipped"
        return missing


def _within(event, key, end, task):
    is_named = key in {None, event.key} and task in {None, event.content.task}
    return is_named and (end is None or event.due < end)


def _was_pending(event, content, called):
    """Tell whether a fired event has the key of `content`, and was due after the hour of its call."""
    had_delay = event.content.at is not None
    return called is not None and had_delay and event.key == content.key and event.due > called


def _is_foreign(timer, content):
    """Tell whether the pending event with the id of `content` belongs to another key."""
    return bool(timer and content.key and timer.key not in {None, content.key})


def _is_queued(outcome, reach):
    return outcome.state == "waiting" or (outcome.state == "retrying" and reach != "queued")


def _is_given_up(outcome):
    return outcome.state == "withdrawn" or outcome.is_stopping


def _has_started(outcome):
    return outcome.attempt > 1 or outcome.state in {"running", "acked", "dead", "stopped"}


def _quoted(reason):
    """Return the texts of a failure that may hold personal data."""
    return [reason] if reason.startswith("<") else []
