"""The codec of one declared type. It writes only what it reads back unchanged (I46).

pydantic writes a type that consists of its models, its constraints and containers. msgspec writes
any other type, in the form that `json=` gives it.
"""

import json
from collections import abc
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Any, Final, cast

import msgspec

from chronosdb.common.values.comparing import (
    TOO_DEEP,
    Comparison,
    Differs,
    Leeway,
    must_travel,
)
from chronosdb.common.values.decoding import Decode, decoder, schemas_for
from chronosdb.common.values.plain import NOT_FINITE, as_data, tidied, write_data, writer
from chronosdb.common.values.pydantic_values import pydantic_adapter
from chronosdb.common.values.reasons import is_about_unknown_fields, reason
from chronosdb.common.values.records import pairs
from chronosdb.common.values.schema_parts import aliases_in
from chronosdb.common.values.type_parts import (
    deep_parts,
    generic_origin,
    has_fields,
    is_model,
    is_pydantics,
    per_class,
)
from chronosdb.common.values.unknown import UnknownField, check_fields
from chronosdb.common.values.unset import declared_exclusions, exclusions

#: What a decoder raises for a value of the wrong type.
UNFIT: Final = ValueError, msgspec.DecodeError, RecursionError
_ABSTRACT: Final = abc.Sequence, abc.MutableSequence, abc.Collection, abc.Set, abc.MutableSet
_skip_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


class Codec:
    """Encodes and decodes the values of one type. Its methods raise ValueError, and quote no value.

    Raises:
        TypeError: JSON cannot be decoded into `kind`. `where` names it in the message.
    """

    def __init__(self, kind: Any, where: str, *, is_result: bool = False) -> None:
        parts = deep_parts(kind)
        is_open = any(part is Any or part is object for part in parts)
        has_enums = any(isinstance(part, Enum) or _is_subclass(part, Enum) for part in parts)
        self._leeway = Leeway(
            enums=not (is_open or has_enums),
            collections=any(part is one for part in parts for one in _ABSTRACT),
            json=is_open and is_result,
        )
        #: A value of exactly this class needs no check.
        self._certain = kind if kind in (str, int, bool, bytes) else None
        # A handler's decoder gives `str` and `bytes` without decoding any JSON.
        self._decode: Decode = (
            msgspec.json.Decoder(kind).decode if self._certain else decoder(kind, where)
        )
        self._aliases = aliases_in(schemas_for(kind))
        self._has_records = any(has_fields(part) or is_model(part) for part in parts)
        self._dump: Callable[..., bytes] | None = None
        if is_pydantics(kind):
            dump = pydantic_adapter(kind).dump_json
            self._dump = partial(dump, by_alias=True, round_trip=True, warnings=False)
        self._models = set(map(generic_origin, filter(is_model, parts)))
        fields = [it for part in filter(is_model, parts) for it in part.model_fields.values()]
        self._writes_unset = any(map(must_travel, fields))

    def encode(self, value: object) -> bytes:
        """Return the JSON of a value, if that decodes to the same value."""
        try:
            if type(value) is self._certain:
                return msgspec.json.encode(value)
            if self._dump is None:
                return self._by_msgspec(value)
            return self._by_pydantic(self._dump, value)
        except (TypeError, *UNFIT) as error:
            raise ValueError(self._explain(error)) from None

    def _by_msgspec(self, value: object) -> bytes:
        with suppress(TypeError, *UNFIT):
            return self._checked(msgspec.json.encode(value), value)
        # These also know models and subclasses, and name a NaN as the cause.
        write = self._write_open_result if self._leeway.json else write_value
        return self._checked(write(value).encode(), value)

    def _write_open_result(self, value: object) -> str:
        """Write each model under `Any` with all its fields: no class fills them in for its reader."""
        if not self._models:
            return write_data(value)
        text = writer(self._dump_result_model)(value)
        # A class that is declared in one place may be under `Any` in another.
        data = json.loads(text)
        got = self._decode(text.encode())
        declared = {id(it) for it, part in pairs(data, got, self._aliases) if is_model(type(part))}
        under_any = [
            (item, part)
            for item, part in pairs(data, value, self._aliases)
            if is_model(type(part)) and isinstance(item, dict) and id(item) not in declared
            if item == self._dump_result_model(part)  # The pairs of a set are not exact.
        ]
        for item, model in under_any:
            item.clear()
            item.update(cast("dict[str, object]", as_data(model)))
        return write_data(data)

    def _dump_result_model(self, model: object) -> object:
        if generic_origin(type(model)) not in self._models:
            return as_data(model)
        return _dump_model(model, _result_codec)

    def _by_pydantic(self, dump: Callable[..., bytes], value: object) -> bytes:
        if self._leeway.json:
            got = self._decode(dump(value, exclude=exclusions(value)))
            return self._checked(dump(value, exclude=declared_exclusions(value, got)), value)
        if not self._writes_unset:
            with suppress(*UNFIT):  # An unset list, for one, may have been changed in place.
                return self._checked(dump(value, exclude_unset=True), value)
        return self._checked(dump(value, exclude=exclusions(value)), value)

    def decode(self, payload: bytes) -> Any:
        """Return the value of a payload. Fields that the type lacks are ignored."""
        try:
            return self._decode(payload)
        except UNFIT as error:
            kind = UnknownField if is_about_unknown_fields(error) else ValueError
            raise kind(reason(error, self._aliases)) from None

    def decode_whole(self, payload: bytes) -> Any:
        """Return the value of a payload, or raise UnknownField if that lacks one of its fields."""
        value = self.decode(payload)
        if self._has_records and not _writes(self._draft, value, payload):
            try:
                check_fields(payload, value, self._aliases)
            except UnknownField:
                if not _writes(self.encode, value, payload):  # A serializer may add keys.
                    raise
        return value

    def _draft(self, value: object) -> bytes:
        """Return quickly what `encode` returns for most values."""
        if self._dump is None:
            return msgspec.json.encode(value)
        return self._dump(value, exclude_unset=not self._writes_unset)

    def _checked(self, payload: bytes, value: object) -> bytes:
        comparison = Comparison(self._leeway)
        try:
            comparison.check([value], [self._decode(payload)])
        except UNFIT:
            if self._dump is not None:  # Name a masked secret or a NaN as the cause.
                tidied(json.loads(payload), value, self._aliases)
            raise
        if self._dump is not None:
            try:
                _skip_json(payload)
            except msgspec.DecodeError:
                raise ValueError(NOT_FINITE) from None
        if comparison.has_sets:
            return write_data(tidied(json.loads(payload), value, self._aliases)).encode()
        return payload

    def _explain(self, error: Exception) -> str:
        text = reason(error, self._aliases)
        if isinstance(error, RecursionError) or "Circular ref" in text or "recursion limit" in text:
            return str(Differs(TOO_DEEP))
        if isinstance(error, UnicodeEncodeError) or "surrogates not allowed" in text:
            return "a text has a lone surrogate: send it as bytes"
        return with_remedy(text)


def with_remedy(text: str) -> str:
    """Add the remedy to pydantic's message about bytes that it cannot write."""
    if "invalid utf-8" not in text and "'utf-8' codec can't decode" not in text:
        return text
    return (
        "a pydantic model has bytes that are not UTF-8: set ser_json_bytes and val_json_bytes to"
        " 'base64' in its config"
    )


def _is_subclass(part: object, base: type) -> bool:
    return isinstance(part, type) and issubclass(part, base)


def _writes(write: Callable[[object], bytes], value: object, payload: bytes) -> bool:
    try:
        return write(value) == payload
    except TypeError, ValueError, RecursionError:
        return False


@per_class
def own_codec(kind: Any) -> Codec:
    """Return the codec for a model's own class, or for a list of that class."""
    return Codec(kind, getattr(kind, "__name__", "a model"))


@per_class
def _result_codec(model: Any) -> Codec:
    return Codec(model, model.__name__, is_result=True)


def _dump_model(model: object, codec: Callable[[Any], Codec] = own_codec) -> object:
    try:
        return json.loads(codec(type(model)).encode(model))
    except ValueError as error:
        raise ValueError(f"in {type(model).__name__}, {error}") from None


#: Writes a value of any type. Each model in it reads back unchanged.
write_value: Final = writer(_dump_model)
