"""The arguments of a handler, chosen by the annotations of its parameters."""

import inspect
from collections.abc import Callable, Container
from contextlib import suppress
from typing import Any, Final, TypeAlias

import msgspec

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.consuming.outcomes import Reject
from chronosdb.client.sync import SyncClient, SyncDelivery
from chronosdb.common.values.codec import UNFIT
from chronosdb.common.values.decoding import Decode, decoder
from chronosdb.wire.event import Event

#: Computes a value from an event and the client, which are both async or both blocking.
Source: TypeAlias = Callable[[Any, Any], Any]

_NOT_PAYLOADS: Final = (
    inspect.Parameter.empty,
    Any,
    object,
    Delivery,
    SyncDelivery,
    Client,
    SyncClient,
)
_SCALARS: Final = str, int, float, bool
_decode_json: Final = msgspec.json.Decoder(str | dict[str, msgspec.Raw]).decode


def is_async(function: Callable[..., object]) -> bool:
    """Return whether a function, the function it decorates or a callable object is `async def`."""
    candidates = function, inspect.unwrap(function), type(function).__call__
    return any(map(inspect.iscoroutinefunction, candidates))


def resolved_signature(function: Callable[..., object], name: str) -> inspect.Signature:
    """Return a handler's signature, with its annotations evaluated.

    Raises:
        TypeError: the handler is a generator, or an annotation has an unknown name.
    """
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"the handler {name} is a generator and would never run: remove `yield`")
    try:
        return inspect.signature(function, eval_str=True)
    except NameError as error:
        raise TypeError(
            f"cannot resolve the annotations of the handler {name}: {error};"
            " define or import the type at module level, before the handler"
        ) from None


def bind(function: Callable[..., object], name: str) -> Source:
    """Return a function that calls the handler `function`, given an event and the client.

    Raises:
        TypeError: the handler is a generator, or one of its parameters cannot be supplied.
    """
    parameters = resolved_signature(function, name).parameters.values()
    served = _payload_parameters(list(parameters), name)
    positional: list[Source] = []
    named: dict[str, Source] = {}
    for parameter in parameters:
        if parameter.default is parameter.empty and parameter.kind not in {
            parameter.VAR_POSITIONAL,
            parameter.VAR_KEYWORD,
        }:
            where = f"parameter {parameter.name!r} of {name}"
            source = _source(parameter, where, is_async(function), is_alone=len(served) == 1)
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


def _payload_parameters(parameters: list[inspect.Parameter], name: str) -> list[inspect.Parameter]:
    """Return the parameters that get the payload.

    Raises:
        TypeError: the handler expects a job's arguments, as other job libraries pass them.
    """
    typed = [
        one
        for one in parameters
        if one.annotation not in _NOT_PAYLOADS
        and one.kind not in {one.VAR_POSITIONAL, one.VAR_KEYWORD}
    ]
    served = [one for one in typed if one.default is one.empty]
    kinds = [one.annotation for one in served]
    # The raw payload beside the decoded one is deliberate, and so are two different models.
    if sum(kind in _SCALARS for kind in kinds) > 1 or any(kinds.count(one) > 1 for one in kinds):
        problem = f"each of {', '.join(one.name for one in served)} would get the whole payload"
    elif typed and all(
        one.default is not one.empty or one.annotation in (Client, SyncClient) for one in parameters
    ):
        problem = f"{typed[0].name} has a default, so it would never get the payload"
    else:
        return served
    raise TypeError(
        f"in the handler {name}, {problem}: take the event or one dataclass without a default, or"
        " use chronosdb.tasks"
    )


def _text_decoder(name: str) -> Decode:
    """Return the decoder of a handler's only `str` parameter.

    It refuses JSON that holds the parameter's value. Decoding that would change a text that only
    happens to be in quotes.
    """
    key = name.encode()

    def decode(payload: bytes) -> str:
        value: Container[str] = ()
        if payload.startswith(b'"') or (payload.startswith(b"{") and key in payload):
            with suppress(*UNFIT):
                value = _decode_json(payload)
        if isinstance(value, str) or name in value:
            raise ValueError(
                f"it is JSON, and {name} would get its quotes and braces: publish plain text, or"
                " take `str | None` for a JSON string, a dataclass for an object, or bytes"
            )
        return payload.decode()

    return decode


def _event(event: object, _db: object) -> object:
    return event


def _source(
    parameter: inspect.Parameter, where: str, asynchronous: bool, *, is_alone: bool
) -> Source:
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
    decode = _text_decoder(parameter.name) if kind is str and is_alone else decoder(kind, where)
    label = kind.__name__ if isinstance(kind, type) else str(kind)

    def payload(event: Delivery, _db: object) -> object:
        try:
            return decode(event.payload)
        except UNFIT as error:
            raise Reject(f"cannot decode the payload as {label}: {error}") from None

    return payload
