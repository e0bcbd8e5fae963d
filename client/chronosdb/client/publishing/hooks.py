"""The publish hook, through which instrumentation sees every publish and adds headers to it."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final, TypeAlias

from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.registry import Registry
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Event, Meta
from chronosdb.wire.meta import encode_meta

_log: Final = logging.getLogger(__name__)


@dataclass(slots=True)
class Publication:
    """One call that publishes events, as a publish hook sees it."""

    topic: str
    events: Sequence[Event]
    #: Whether the call only collects the event, which is sent later: by a buffered publisher, by a
    #: transaction, or after `prepare_event`.
    deferred: bool = False
    #: The result of each event, once a call that is not deferred has succeeded.
    results: Sequence[PublishResult] = ()

    def add_headers(self, headers: Meta) -> None:
        """Add `headers` to each event.

        An event is left unchanged if it already has any of them, or if its headers would become too
        large.
        """
        if headers:
            self.events = [self._with_headers(event, headers) for event in self.events]

    def _with_headers(self, event: Event, headers: Meta) -> Event:
        if not event.meta:
            return event.with_meta(headers)
        if not isinstance(event.meta, Mapping) or not headers.keys().isdisjoint(event.meta):
            return event
        meta = {**event.meta, **headers}
        try:
            encode_meta(meta)
        except InvalidArgument as error:
            _log.warning("an event for %s is sent without %s: %s", self.topic, [*headers], error)
            return event
        return event.with_meta(meta)


PublishHook: TypeAlias = Callable[[Publication], AbstractContextManager[object]]

publish_hooks: Final = Registry[PublishHook]()


def add_publish_hook(hook: PublishHook) -> Callable[[], None]:
    """Run every publish of this process inside `with hook(publication):`.

    That covers `publish`, `publish_many`, buffered publishers, transactions and `prepare_event`.
    The hook sees the caller's context variables. It must neither block nor suppress an exception.

    Returns:
        A function that removes the hook.
    """
    return publish_hooks.add(hook)


@contextmanager
def hooked(publication: Publication) -> Iterator[Publication]:
    """Enter all hooks, the first one outermost. The block publishes `publication.events`."""
    with ExitStack() as stack:
        for hook in publish_hooks.copy():
            stack.enter_context(hook(publication))
        yield publication


def deferred(topic: str, event: Event) -> Event:
    """Run the hooks for an event that will be sent later, and return it with their headers."""
    if not publish_hooks:
        return event
    with hooked(Publication(topic, [event], deferred=True)) as publication:
        return publication.events[0]
