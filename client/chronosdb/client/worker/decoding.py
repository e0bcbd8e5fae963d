"""The decoding of a payload into the type of a handler's parameter.

msgspec decodes a type unless pydantic has rules in it that msgspec would skip.
"""

from __future__ import annotations

import dataclasses
import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
from typing_extensions import is_typeddict

from chronosdb.wire.pydantic_values import is_pydantic_type, pydantic_adapter


def decoder(kind: Any, where: str) -> Callable[[bytes], object]:
    """Return a function that decodes a payload, or raises ValueError or `msgspec.DecodeError`.

    Raises:
        TypeError: JSON cannot be decoded into `kind`, or not with all of its constraints.
    """
    if kind is bytes:
        return bytes
    if kind is str:
        return bytes.decode
    try:
        parts = _parts(kind)
        if hasattr(sys.modules.get("pydantic"), "TypeAdapter") and any(map(_needs_pydantic, parts)):
            return _pydantic_decoder(kind, parts)
        # A decoder accepts any class, and would then reject every event. A schema does not.
        msgspec.json.schema(kind, schema_hook=_require_model)
        return msgspec.json.Decoder(kind, dec_hook=_decode_model).decode
    except (TypeError, NameError) as error:
        raise TypeError(f"cannot decode JSON for {where}: {error}") from None


def _parts(kind: Any) -> list[Any]:
    """List a type with the types, constraints and field defaults in it, except inside models."""
    found, todo = {}, [kind]
    while todo:
        one = todo.pop()
        if id(one) not in found:
            found[id(one)] = one
            todo += _children(one)
    return list(found.values())


def _children(kind: Any) -> list[Any]:
    if (origin := get_origin(kind)) is not None:
        return [] if origin is Literal else [origin, *get_args(kind)]
    if not isinstance(kind, type):  # A NewType or a `type` statement has one of these.
        return [getattr(kind, "__supertype__", None), getattr(kind, "__value__", None)]
    children: list[Any] = []
    if dataclasses.is_dataclass(kind):
        children += [field.default for field in dataclasses.fields(kind)]
    elif not (is_typeddict(kind) or issubclass(kind, tuple | msgspec.Struct)):
        return children
    with suppress(NameError):  # The decoder reports it, unless it can resolve the name.
        children += get_type_hints(kind, include_extras=True).values()
    return children


def _needs_pydantic(part: Any) -> bool:
    """Return whether msgspec would skip or refuse this part of a type. It can call a model."""
    if get_origin(part) in {Union, UnionType}:
        members = [one for one in get_args(part) if one is not type(None)]
        return len(members) > 1 and any(map(_is_model, members))
    if get_origin(part) is not None or _is_model(part):
        return False
    package = type(part).__module__.partition(".")[0]
    return (
        package in {"pydantic", "annotated_types"}
        or is_pydantic_type(part)
        or hasattr(part, "__pydantic_validator__")
        or hasattr(part, "__pydantic_config__")
    )


def _pydantic_decoder(kind: Any, parts: list[Any]) -> Callable[[bytes], object]:
    if any(isinstance(part, msgspec.Meta | type(msgspec.Struct)) for part in parts):
        raise TypeError(
            "the type mixes msgspec's Struct or Meta with pydantic's constraints, and neither"
            " library checks the other's: use one of them, or put pydantic's part in a BaseModel"
        )
    try:
        adapter = pydantic_adapter(kind)
        _ = adapter.validator.title  # Raises for an undefined name, which would fail every event.
    except sys.modules["pydantic"].PydanticUserError as error:
        raise TypeError(error.message) from None
    validate: Callable[..., object] = adapter.validate_json
    # `json=` writes the fields of a dataclass by name, also if they have an alias.
    if "by_name" in inspect.signature(validate).parameters:
        return partial(validate, by_name=True)
    return validate


def _is_model(kind: object) -> bool:
    return hasattr(kind, "model_validate_json")


def _require_model(kind: type) -> dict[str, Any]:
    if kind is not object and not _is_model(kind):
        raise TypeError(
            f"{kind.__name__} is not a built-in type, dataclass, TypedDict, msgspec Struct"
            " or pydantic model"
        )
    return {"type": "object"}


def _decode_model(kind: Any, value: object) -> object:
    return value if kind is object else kind.model_validate_json(msgspec.json.encode(value))
