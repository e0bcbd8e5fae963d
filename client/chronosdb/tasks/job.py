"""The handle of one job: its status, its result and its cancellation."""

from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any

from chronosdb.client import AuthError, ChronosError, Conflict, NotFound, Story, Timeout
from chronosdb.client.consuming.subscription import check_wait
from chronosdb.tasks.arrival import ARRIVAL_S, Arrival
from chronosdb.tasks.links import Link, Links
from chronosdb.tasks.signature import Signature
from chronosdb.wire.choices import JobStatus
from chronosdb.wire.event import Duration, Key
from chronosdb.wire.statuses import has_ended
from chronosdb.wire.tasks import JOB_GROUP


class JobFailed(Exception):
    """A job has ended in another way than with success.

    Attributes:
        state: Its status, such as "failed", "cancelled" or "expired"; "unknown" if it is gone.
        error: The reason of its last failure, if there is one.
    """

    def __init__(self, message: str, state: JobStatus = "failed", error: str | None = None) -> None:
        super().__init__(message)
        self.state = state
        self.error = error


class JobTimeout(Timeout, TimeoutError):
    """A job has not ended within the time for which the caller would wait. It goes on."""


@dataclass(frozen=True, slots=True)
class Status[R_co]:
    """What is known of a job."""

    #: A status from the manual's table, such as "waiting", "running", "succeeded" or "failed".
    state: JobStatus
    #: What the running attempt has last passed to `progress`.
    progress: Any = None
    result: R_co | None = None
    #: The reason of the last failure. After a success, why the result cannot be decoded, if so.
    error: str | None = None


@dataclass(slots=True, eq=False)
class Job[R_co]:
    """A job that was sent. Each `_sync` method is the blocking form of its neighbour."""

    _links: Links = field(repr=False)
    _signature: Signature = field(repr=False)
    topic: str
    id: str
    key: Key | None = None
    #: Whether the send has stored nothing, and this is the earlier job that has the id.
    duplicate: bool = False
    #: Its partition and offset, which tell it from other jobs with its id. Once known, it stays.
    _place: tuple[int, int] | None = field(default=None, repr=False)
    #: Finds that place for a job from a transaction or the outbox.
    _arrival: Arrival | None = field(default=None, repr=False)
    #: The topics of the task's former names, in which to look for an id that `topic` lacks.
    _former: tuple[str, ...] = field(default=(), repr=False)

    async def status(self) -> Status[R_co]:
        """Return the job's present status. Raises NotFound if it is unknown, or was erased."""
        return await self._status(self._links.current())

    def status_sync(self) -> Status[R_co]:
        """See `status`."""
        return self._links.block_on(self._status)

    async def result(self, timeout: Duration | None = None) -> R_co:  # noqa: ASYNC109 - as `wait`
        """Wait for the job's end, through retries, restarts and failovers, and return its result.

        Raises:
            JobFailed: it has ended in any other way, or does not exist.
            JobTimeout: it has not ended within `timeout`.
            ValueError: it has succeeded, but its result is not of the task's present type.
        """
        return await self._result(check_wait(timeout), self._links.current())

    def result_sync(self, timeout: Duration | None = None) -> R_co:
        """See `result`."""
        return self._links.block_on(partial(self._result, check_wait(timeout)))

    async def cancel(self, *, running: bool = True) -> bool:
        """Cancel the job and its retries, and return False if it had ended or is unknown.

        With `running`, an attempt that has started is told to stop too.
        """
        return await self._cancel(self._links.current(), running=running)

    def cancel_sync(self, *, running: bool = True) -> bool:
        """See `cancel`."""
        return self._links.block_on(partial(self._cancel, running=running))

    async def _locate(self, link: Link) -> bool:
        """Find the job's place unless it is known, and tell whether it has one."""
        if self._place is None and self._arrival is not None:
            self._place = await self._arrival.place(link, self.topic, self.id, self.key)
        elif self._place is None:
            for topic in (self.topic, *self._former):
                with suppress(NotFound) if self._former else nullcontext():
                    if (event := await link.db.get(topic, self.id, key=self.key)) is not None:
                        if self._place is None:  # A concurrent call may have been faster.
                            self.topic = topic
                            self._place = event.partition, event.offset
                        break
        return self._place is not None

    async def _status(self, link: Link) -> Status[R_co]:
        if await self._locate(link):
            if (known := await self._gathered(link, inf)) is not None:
                return known
            story = await link.db.story(self.topic, self.id, key=self.key, place=self._place)
            if story is not None:
                return self._status_in(story)
        elif self._arrival and not self._arrival.is_overdue(self._links.seams().now_ms()):
            return Status("waiting")
        raise self._unknown()

    async def _gathered(self, link: Link, within_s: float) -> Status[R_co] | None:
        """Return the status of a success, if it can share its request with those of other jobs."""
        assert self._place is not None
        job = self.topic, self.id, self._place, JOB_GROUP
        text = await link.db._result_at(*job, within_s)  # noqa: SLF001 - it is there for this
        return None if text is None else self._success(text or None)

    def _success(self, result_json: str | None) -> Status[R_co]:
        try:
            return Status("succeeded", result=self._signature.result(result_json))
        except ValueError as unfit:  # Another version of the task has stored it.
            return Status("succeeded", error=str(unfit))

    def _unknown(self) -> NotFound:
        return NotFound(f"{self.topic} has no job {self.id!r}: it was never sent, or is deleted")

    def _status_in(self, story: Story) -> Status[R_co]:
        if (outcome := story.of(JOB_GROUP)) is None:
            # Without its group, it waits for a worker, whatever other groups have done.
            return Status("waiting" if story.groups and not story.withdrawn else story.status)
        if outcome.status == "succeeded":
            return self._success(outcome.result_json)
        error = outcome.failures[-1].reason if outcome.failures else None
        return Status(outcome.status or "unknown", outcome.progress, error=error)

    async def _await_place(self, link: Link, wait_s: float) -> float:
        """Wait until the job's place is known, and return the time that is left."""
        began_s = link.now_s()
        while self._place is None:
            try:
                if await self._locate(link):
                    return max(began_s + wait_s - link.now_s(), wait_s / 100)
                if self._arrival is None:
                    raise self._unknown()
                if link.now_s() - began_s >= ARRIVAL_S:
                    raise NotFound("it has not arrived: was its transaction committed and relayed?")
            except ChronosError as error:
                if not error.retryable:
                    raise
            if (waited_s := link.now_s() - began_s) >= wait_s:
                raise Timeout(f"job {self.id!r} has not arrived after {wait_s:g} s")
            await link.sleep(min(0.005 + waited_s / 4, 1))
        return wait_s

    async def _end(self, wait_s: float, link: Link) -> Status[R_co]:
        left_s = await self._await_place(link, wait_s)
        began_s = link.now_s()
        if (known := await self._gathered(link, left_s / 2)) is not None:
            return known
        limit = None if left_s == inf else max(began_s + left_s - link.now_s(), left_s / 2)
        wait = partial(link.db.wait, self.topic, self.id, key=self.key, timeout=limit)
        try:
            return self._status_in(await wait(place=self._place, group=JOB_GROUP))
        except NotFound:  # An operator has created the topic, and no worker has joined it yet.
            return self._status_in(await wait(place=self._place))

    async def _result(self, wait_s: float, link: Link) -> R_co:
        try:
            status = await self._end(wait_s, link)
        except Timeout as error:
            raise JobTimeout(error.message) from None
        except NotFound as error:
            raise JobFailed(f"job {self.id!r} is unknown: {error.message}", "unknown") from None
        if status.state != "succeeded":
            state = "unknown" if status.state == "waiting" else status.state
            why = f": {status.error}" if status.error else ""
            text = f"job {self.id!r} of {self.topic} has ended as {state}{why}"
            raise JobFailed(text, state, status.error)
        if status.error is not None:
            raise ValueError(status.error)
        return status.result  # type: ignore[return-value]

    async def _cancel(self, link: Link, *, running: bool) -> bool:
        try:
            if self._arrival is not None:
                await self._await_place(link, inf)
            if has_ended((await self._status(link)).state):
                return False
        except NotFound:
            return False
        except AuthError:  # Cancelling needs only the grant `change`, unless the id is ambiguous.
            if self._place is None and self._arrival is not None and not self._arrival.is_unique:
                raise
        cancel = partial(
            link.db.cancel, self.topic, self.id, key=self.key, retries=True, running=running
        )
        try:
            done = await cancel(place=self._place)
        except Conflict as error:
            if "feature_level" not in error.details:
                raise
            done = await cancel()  # The previous release's nodes know only ids.
        return done.outcome in {"cancelled", "partly_cancelled"}
