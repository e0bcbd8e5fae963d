"""A task's arguments as one JSON object, and its result as one JSON value."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from chronosdb.client import Client, Delivery, InvalidArgument
from chronosdb.client.sync import SyncClient, SyncDelivery
from chronosdb.client.worker.signature import resolved_signature
from chronosdb.common.json_payload import payload_of
from chronosdb.common.values.decoding import Decode, decoder

#: What a decoder raises for a value of the wrong type.
UNFIT: Final = ValueError, msgspec.DecodeError, RecursionError
_split: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class UnknownArgument(ValueError):
    """A job has an argument that this version of its task lacks."""


class Signature:
    """The parameters and the return type of one task. It raises TypeError for unsuitable ones."""

    def __init__(self, function: Callable[..., object], name: str) -> None:
        self._name = name
        self._signature = signature = resolved_signature(function, name)
        parameters = signature.parameters.values()
        self._decoders = {one.name: _parameter_decoder(one, name) for one in parameters}
        self.required = frozenset(one.name for one in parameters if one.default is one.empty)
        returns = signature.return_annotation
        self.has_result = returns is not None
        self._result = _json_decoder(returns, f"the result of {name}")

    def encode(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> bytes:
        """Return the payload of a call, or raise TypeError or InvalidArgument as a worker would."""
        try:
            arguments = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"cannot send {self._name}: {error}") from None
        try:
            decoded = self.decode(payload := payload_of(None, arguments))
            for name, value in decoded.items():  # JSON has one type for both.
                if {type(value), type(arguments[name])} == {str, bytes}:
                    raise ValueError(f"the argument {name!r} must be {type(value).__name__}")
        except UNFIT as error:
            raise InvalidArgument(f"cannot send {self._name}: {error}") from None
        return payload

    def decode(self, payload: bytes) -> dict[str, Any]:
        """Return the keyword arguments in a payload, or raise one of `UNFIT`."""
        arguments: dict[str, Any] = _split(payload or b"{}")
        decoders = self._decoders
        for name, raw in arguments.items():
            try:
                arguments[name] = decoders[name](bytes(raw))
            except UNFIT as error:
                raise ValueError(f"the argument {name!r} does not fit: {error}") from None
            except KeyError:
                if name in decoders:
                    raise
                raise UnknownArgument(f"there is no parameter {name!r:.100}") from None
        if len(arguments) < len(decoders) and (missing := self.required - arguments.keys()):
            raise ValueError(f"the argument {min(missing)!r} is missing")
        return arguments

    def check_hook(self, function: Callable[..., object]) -> None:
        """Raise TypeError unless a function takes all of the task's arguments, by their names."""
        try:
            for names in self.required, self._decoders:
                inspect.signature(function).bind(**dict.fromkeys(names))
        except TypeError as error:
            raise TypeError(f"a hook needs the parameters of {self._name}: {error}") from None

    def result(self, text: str | None) -> Any:
        """Decode a stored result, or raise ValueError if it is not of the declared type."""
        try:
            return self._result((text or "null").encode()) if self.has_result else None
        except UNFIT as error:
            raise ValueError(f"the result of {self._name} does not fit its type: {error}") from None


def _parameter_decoder(parameter: inspect.Parameter, name: str) -> Decode:
    where = f"parameter {parameter.name!r} of {name}"
    if parameter.kind not in {parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY}:
        raise TypeError(f"{where} needs a name for each value: use a plain parameter or a list")
    if parameter.annotation in (Delivery, SyncDelivery, Client, SyncClient):
        raise TypeError(f"{where} cannot be sent: a task uses current_event() and its Tasks' db")
    return _json_decoder(parameter.annotation, where)


def _json_decoder(kind: Any, where: str) -> Decode:
    if kind is str or kind is bytes:  # A handler gets these without decoding any JSON.
        return msgspec.json.Decoder(kind).decode
    return decoder(Any if kind is inspect.Parameter.empty else kind, where)
