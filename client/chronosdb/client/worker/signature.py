"""The arguments of a handler, chosen by the annotations of its parameters."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeAlias

import msgspec

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.consuming.outcomes import Reject
from chronosdb.client.sync import SyncClient, SyncDelivery
from chronosdb.client.worker.decoding import decoder
from chronosdb.wire.event import Event

#: Computes a value from an event and the client, which are both async or both blocking.
Source: TypeAlias = Callable[[Any, Any], Any]


def is_async(function: Callable[..., object]) -> bool:
    """Return whether a function, the function it decorates or a callable object is `async def`."""
    candidates = function, inspect.unwrap(function), type(function).__call__
    return any(map(inspect.iscoroutinefunction, candidates))


def bind(function: Callable[..., object], name: str) -> Source:
    """Return a function that calls the handler `function`, given an event and the client.

    Raises:
        TypeError: the handler is a generator, or one of its parameters cannot be supplied.
    """
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"the handler {name} is a generator and would never run: remove `yield`")
    try:
        parameters = inspect.signature(function, eval_str=True).parameters.values()
    except NameError as error:
        raise TypeError(
            f"cannot resolve the annotations of the handler {name}: {error};"
            " define or import the type at module level, before the handler"
        ) from None
    positional: list[Source] = []
    named: dict[str, Source] = {}
    for parameter in parameters:
        if parameter.default is parameter.empty and parameter.kind not in {
            parameter.VAR_POSITIONAL,
            parameter.VAR_KEYWORD,
        }:
            source = _source(
                parameter, f"parameter {parameter.name!r} of {name}", is_async(function)
            )
            if parameter.kind is parameter.KEYWORD_ONLY:
                named[parameter.name] = source
            else:
                positional.append(source)
    if [*positional, *named.values()].count(_event) > 1:
        raise TypeError(
            f"several parameters of {name} would receive the event:"
            " annotate the others with the type of the payload or the client"
        )
    if positional == [_event] and not named:
        return lambda event, _db: function(event)
    if len(positional) == 1 and not named:
        [only] = positional
        return lambda event, db: function(only(event, db))
    return lambda event, db: function(
        *[source(event, db) for source in positional],
        **{key: source(event, db) for key, source in named.items()},
    )


def _event(event: object, _db: object) -> object:
    return event


def _source(parameter: inspect.Parameter, where: str, asynchronous: bool) -> Source:
    """Return the function that supplies one parameter: the event, the client or the payload.

    A payload that cannot be decoded raises `Reject`, because a retry would fail in the same way.
    """
    kind = parameter.annotation
    delivery, client = (Delivery, Client) if asynchronous else (SyncDelivery, SyncClient)
    if kind in (parameter.empty, Any, object, delivery):
        return _event
    if kind is client:
        return lambda _event, db: db
    if kind in (Delivery, SyncDelivery, Client, SyncClient, Event):
        raise TypeError(
            f"{where} cannot be a {kind.__name__}: `{'async def' if asynchronous else 'def'}`"
            f" handlers receive a {delivery.__name__} and a {client.__name__}"
        )
    decode = decoder(kind, where)
    label = kind.__name__ if isinstance(kind, type) else str(kind)

    def payload(event: Delivery, _db: object) -> object:
        try:
            return decode(event.payload)
        except (ValueError, msgspec.DecodeError, RecursionError) as error:
            raise Reject(f"cannot decode the payload as {label}: {error}") from None

    return payload
