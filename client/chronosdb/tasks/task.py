"""A task: a function whose calls can be sent to workers."""

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial, update_wrapper
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    ParamSpec,
    Protocol,
    TypeVar,
    Unpack,
    overload,
)

from chronosdb.client import AuthError, Conflict, JobSend, NotFound, PublishResult, Transaction
from chronosdb.tasks.arrival import Arrival
from chronosdb.tasks.declaring import create_topic
from chronosdb.tasks.job import Job
from chronosdb.tasks.links import Link, Links
from chronosdb.tasks.options import Declaration, SendOptions, check_names
from chronosdb.tasks.signature import Signature
from chronosdb.wire.effects import SEND_BYTES
from chronosdb.wire.event import Key
from chronosdb.wire.statuses import has_ended

P = ParamSpec("P")
R = TypeVar("R")
#: What a direct call returns: the result, or a coroutine of it.
C = TypeVar("C", default=Any)
H = TypeVar("H")

#: What to use in place of Celery's methods.
_CELERY_METHODS: Final = {
    "delay": "send(...), or send_sync(...) in blocking code",
    "apply_async": "using(after=...).send(...), or send_sync(...) in blocking code",
}


class _AsyncSession(Protocol):
    async def commit(self) -> None: ...


class Sender[**P, R]:
    """Sends the jobs of one task, with the same options.

    A wrong argument raises TypeError or InvalidArgument. The other errors are those of `publish`.
    """

    def __init__(
        self, links: Links, declaration: Declaration, signature: Signature, options: SendOptions
    ) -> None:
        self._links = links
        self.declaration = declaration
        self.signature = signature
        self._options = options
        self._arguments: dict[str, Any] = {
            **options,
            "meta": {**options.get("meta", {}), **declaration.meta},
        }
        self._reuses = bool(options.get("replace") or options.get("if_pending"))
        if self._reuses and options.get("until") is None:
            self._arguments["until"] = "started"

    if not TYPE_CHECKING:  # A type checker would accept any attribute.

        def __getattr__(self, name: str) -> object:
            if name not in _CELERY_METHODS:
                return object.__getattribute__(self, name)
            problem = f"{type(self).__name__!r} object has no attribute {name!r}"
            raise AttributeError(f"{problem}; use {_CELERY_METHODS[name]}")

    @property
    def topic(self) -> str:
        """The task's topic, such as "bookings.pay"."""
        return self.declaration.topic

    def using(self, **options: Unpack[SendOptions]) -> Sender[P, R]:
        """Return a sender with options of `Client.publish`, such as `after` or `message_id`."""
        check_names("using()", options, SendOptions)
        return Sender(self._links, self.declaration, self.signature, self._options | options)

    async def send(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Send a job, and return once it is on disk."""
        return await self._send(self.signature.encode(args, kwargs), self._links.current())

    def send_sync(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Do as `send`, in blocking code."""
        return self._links.block_on(partial(self._send, self.signature.encode(args, kwargs)))

    @overload
    def send_in(  # type: ignore[overload-overlap]
        self, transaction: _AsyncSession, /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, Job[R]]: ...
    @overload
    def send_in(self, transaction: object, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    def send_in(self, transaction: object, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Send a job if, and when, a transaction commits.

        That is a `Transaction` of ChronosDB, or a SQL session or connection for the outbox. Await
        the call if that is an async one of SQLAlchemy or psycopg.
        """
        payload = self.signature.encode(args, kwargs)
        options = self._arguments
        seams = self._links.seams()
        token = seams.random_bytes(SEND_BYTES)
        if self._reuses:  # Until the job arrives, its id names an earlier one.
            options = options | {"meta": options["meta"] | {"send": token.hex()}}
        arrival = partial(Arrival, self.signature, payload, options, seams.now_ms())

        def job(name: str, token: bytes) -> Job[R]:
            named = self.topic, name, options.get("key")
            return Job(self._links, self.signature, *named, _arrival=arrival(token))

        if isinstance(transaction, Transaction):
            as_job: dict[str, Any] = options | {"until": JobSend(options.get("until"), token)}
            arrival = partial(arrival, is_repeat=transaction._is_repeat)  # noqa: SLF001
            return job(transaction.publish(self.topic, payload, **as_job), token)
        from chronosdb.contrib.outbox import calls, sql  # noqa: PLC0415 - few programs need it

        def write(connection: object) -> tuple[str, bytes]:
            return calls.send_job(connection, self.topic, payload, **options)

        if not sql.is_async(transaction):
            return job(*write(transaction))

        async def send_in() -> Job[R]:
            return job(*await sql.write_async(transaction, write))

        return send_in()

    async def _send(self, payload: bytes, link: Link) -> Job[R]:
        options = self._arguments
        if (name := options.get("message_id")) is not None:
            if self.declaration.former and (former := await self._holder_of(name, link)):
                return await former._send(payload, link)  # noqa: SLF001 - of this class
            options = options | {"until": JobSend(options.get("until"))}

        def publish(body: bytes) -> Awaitable[PublishResult]:
            return link.db.publish(self.topic, body, **options)

        try:
            sent = await publish(payload)
        except NotFound:
            await create_topic(link.db, self.declaration)
            sent = await publish(payload)
        except Conflict:
            if (stored := await self._stored_spelling(payload, link)) is None:
                raise
            # The node compares bytes, and still judges the key, the headers and the time.
            sent = await publish(stored)
        except AuthError as error:
            if not str(error.details.get("needs")).startswith("describe:"):
                raise
            needs = f"publish:{self.topic}"  # The client has only looked the topic up so far.
            raise AuthError(f"sending needs the grant {needs}", details={"needs": needs}) from None
        named = self.topic, sent.message_id, self._options.get("key")
        return Job(
            self._links, self.signature, *named, sent.duplicate, (sent.partition, sent.offset)
        )

    def _newest(self, name: str, key: Key | None) -> Job[R]:
        former = tuple(one.topic for one in self.declaration.former)
        return Job(self._links, self.signature, self.topic, name, key, _former=former)

    async def _holder_of(self, name: str, link: Link) -> Sender[P, R] | None:
        """Return the sender of a former name, if this send must repeat or replace a job of that."""
        job = self._newest(name, self._options.get("key"))
        try:
            state = (await job._status(link)).state  # noqa: SLF001 - on this link
        except NotFound:
            return None
        is_held = not has_ended(state) or (state == "succeeded" and not self._reuses)
        for former in self.declaration.former:
            if is_held and former.topic == job.topic:
                return Sender(self._links, former, self.signature, self._options)
        return None

    async def _stored_spelling(self, payload: bytes, link: Link) -> bytes | None:
        """Return the payload of the job that has the id, if it spells the same call differently."""
        if (name := self._options.get("message_id")) is None:
            return None
        try:
            stored = await link.db.get(self.topic, name, key=self._options.get("key"))
        except AuthError:
            return None
        if stored is None or stored.payload == payload:
            return None
        return stored.payload if self.signature.is_same_call(payload, stored.payload) else None


class Task(Sender[P, R], Generic[P, R, C]):
    """A function that `Tasks.task` has registered. Calling it runs the function, as in a unit test."""

    def __init__(self, function: Callable[P, C], links: Links, declaration: Declaration) -> None:
        update_wrapper(self, function, updated=())
        super().__init__(links, declaration, Signature(function, declaration.meta["task"]), {})
        self.function = function
        self.hook: Callable[P, object] | None = None

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> C:
        return self.function(*args, **kwargs)

    def __reduce__(self) -> str:
        """Be pickled by name, like the function that it has replaced."""
        return self.function.__qualname__

    def job(self, message_id: str, *, key: Key | None = None) -> Job[R]:
        """Return the handle of the job that is an id's newest at the handle's first use.

        Pass its `key` too, if it has one.
        """
        return self._newest(message_id, key)

    def on_failure(self, function: Callable[P, H]) -> Callable[P, H]:
        """Register a function to be called, at least once, with the arguments of each dead letter."""
        if self.hook is not None:
            raise TypeError(f"{self.topic} has a hook for its failures already")
        self.signature.check_hook(function)
        self.hook = function
        return function
