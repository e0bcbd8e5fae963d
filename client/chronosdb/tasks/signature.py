"""A task's arguments as one JSON object, and its result as one JSON value."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from chronosdb.client import Client, Delivery, InvalidArgument
from chronosdb.client.sync import SyncClient, SyncDelivery
from chronosdb.client.worker.signature import resolved_signature
from chronosdb.common.json_payload import Encoded
from chronosdb.common.values.codec import UNFIT, Codec
from chronosdb.common.values.comparing import Leeway, is_same
from chronosdb.common.values.lossy_types import check_lossless
from chronosdb.common.values.unknown import UnknownField
from chronosdb.wire.event import check_payload

_split: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_ANY_SPELLING: Final = Leeway(collections=True, spelling=True)


class Signature:
    """The parameters and the return type of one task. It raises TypeError for unsuitable ones."""

    def __init__(self, function: Callable[..., object], name: str) -> None:
        self._name = name
        self._signature = signature = resolved_signature(function, name)
        parameters = signature.parameters.values()
        self._codecs = {one.name: _parameter_codec(one, name) for one in parameters}
        self._defaults = {
            one.name: one.default for one in parameters if one.default is not one.empty
        }
        self._is_positional = all(one.kind is one.POSITIONAL_OR_KEYWORD for one in parameters)
        self.required = frozenset(self._codecs.keys() - self._defaults.keys())
        returns = signature.return_annotation
        self.has_result = returns is not None
        self._result = _codec(returns, f"the result of {name}", is_result=True)
        self._is_result_declared = returns not in (signature.empty, Any, object)

    def encode(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> bytes:
        """Return the payload of a call, if a worker would get the same arguments from it.

        Raises:
            TypeError: the arguments do not match the parameters.
            InvalidArgument: one is of the wrong type, or would not arrive unchanged.
        """
        members = []
        for name, value in self._bound(args, kwargs).items():
            try:
                members.append(b'"%b":%b' % (name.encode(), self._codecs[name].encode(value)))
            except ValueError as error:
                problem = f"the argument {name!r} does not fit: {error}"
                raise InvalidArgument(f"cannot send {self._name}: {problem}") from None
        try:
            return check_payload(b"{%b}" % b",".join(members))
        except InvalidArgument as error:
            raise InvalidArgument(f"cannot send {self._name}: {error}") from None

    def _bound(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> dict[str, object]:
        """Return a call's arguments by name, in the order of the parameters."""
        if not kwargs and len(args) == len(self._codecs) and self._is_positional:
            return dict(zip(self._codecs, args, strict=False))  # `bind` costs as much as the rest.
        try:
            return self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"cannot send {self._name}: {error}") from None

    def decode(self, payload: bytes) -> dict[str, Any]:
        """Return the keyword arguments in a payload, or raise one of `UNFIT`.

        That is UnknownField if a newer version of the task may take them.
        """
        arguments: dict[str, Any] = _split(payload or b"{}")
        codecs = self._codecs
        for name, raw in arguments.items():
            if name not in codecs:
                raise UnknownField(f"there is no parameter {name!r:.100}")
            try:
                arguments[name] = codecs[name].decode_whole(bytes(raw))
            except ValueError as error:
                kind = UnknownField if isinstance(error, UnknownField) else ValueError
                raise kind(f"the argument {name!r} does not fit: {error}") from None
        if len(arguments) < len(codecs) and (missing := self.required - arguments.keys()):
            raise ValueError(f"the argument {min(missing)!r} is missing")
        return arguments

    def is_same_call(self, payload: bytes, stored: bytes) -> bool:
        """Tell whether two payloads have equal arguments, however those are spelled."""
        if payload == stored:
            return True
        try:
            ours, theirs = (self._defaults | self.decode(one) for one in (payload, stored))
        except UNFIT:
            return False
        # A default has not been through JSON, so it must be on the sender's side.
        return all(
            is_same(value, theirs[name], _ANY_SPELLING)
            or is_same(theirs[name], value, _ANY_SPELLING)
            for name, value in ours.items()
        )

    def check_hook(self, function: Callable[..., object]) -> None:
        """Raise TypeError unless a function takes all of the task's arguments, by their names."""
        try:
            for names in self.required, self._codecs:
                inspect.signature(function).bind(**dict.fromkeys(names))
        except TypeError as error:
            raise TypeError(f"a hook needs the parameters of {self._name}: {error}") from None

    def storable(self, value: object) -> object:
        """Return a task's return value as `report` takes it, or raise ValueError."""
        if not self._is_result_declared:
            return value
        try:
            encoded = self._result.encode(value)
        except ValueError as error:
            raise self._unfit(error) from None
        return None if value is None else Encoded(encoded.decode())

    def result(self, text: str | None) -> Any:
        """Decode a stored result, or raise ValueError if it is not of the declared type."""
        try:
            return self._result.decode((text or "null").encode()) if self.has_result else None
        except ValueError as error:
            raise self._unfit(error) from None

    def _unfit(self, error: ValueError) -> ValueError:
        return ValueError(f"the result of {self._name} does not fit its type: {error}")


def _parameter_codec(parameter: inspect.Parameter, name: str) -> Codec:
    where = f"parameter {parameter.name!r} of {name}"
    if parameter.kind not in {parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY}:
        raise TypeError(f"{where} needs a name for each value: use a plain parameter or a list")
    if parameter.annotation in (Delivery, SyncDelivery, Client, SyncClient):
        raise TypeError(f"{where} cannot be sent: a task uses current_event() and its Tasks' db")
    return _codec(parameter.annotation, where, is_result=False)


def _codec(annotation: Any, where: str, *, is_result: bool) -> Codec:
    kind = Any if annotation is inspect.Parameter.empty else annotation
    codec = Codec(kind, where, is_result=is_result)
    check_lossless(kind, where, is_result=is_result)
    return codec
