"""The decoding of a payload into the type of a handler's parameter: the inverse of `json=`.

`json=` encodes as msgspec does, except inside pydantic's models. msgspec therefore decodes a type,
unless pydantic has rules in it that msgspec would skip. pydantic then decodes it, if it can do so
without loss. Otherwise msgspec does, and pydantic's rules are applied to the result.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from typing import Any, TypeAlias

import msgspec

from chronosdb.client.worker.constraints import Constraints
from chronosdb.client.worker.type_parts import has_own_config, is_model, needs_pydantic, parts_of
from chronosdb.wire.pydantic_values import (
    by_name,
    cached_adapter,
    is_pydantic_type,
    pydantic_adapter,
)

Decode: TypeAlias = Callable[[bytes], object]


def decoder(kind: Any, where: str) -> Decode:
    """Return a function that decodes a payload, or raises ValueError or `msgspec.DecodeError`.

    Warn of each rule of `kind` that the function cannot enforce.

    Raises:
        TypeError: JSON cannot be decoded into `kind`.
    """
    if kind is bytes:
        return bytes
    if kind is str:
        return bytes.decode
    try:
        parts = parts_of(kind)
        if hasattr(sys.modules.get("pydantic"), "TypeAdapter") and any(map(needs_pydantic, parts)):
            return _mixed_decoder(kind, parts, where)
        return _msgspec_decoder(kind)
    except (TypeError, NameError) as error:
        raise TypeError(f"cannot decode JSON for {where}: {error}") from None


def _mixed_decoder(kind: Any, parts: list[Any], where: str) -> Decode:
    has_bytes = any(part is bytes for part in parts)
    is_msgspecs = any(isinstance(part, msgspec.Meta | type(msgspec.Struct)) for part in parts)
    # A class with its own config, and `Base64Bytes`, ignore the setting that says how bytes are sent.
    misreads_bytes = has_bytes and any(has_own_config(p) or hasattr(p, "encoder") for p in parts)
    refusal: Exception | None = None
    if not (is_msgspecs or misreads_bytes):
        try:
            return _pydantic_decoder(kind, has_bytes=has_bytes)
        except TypeError as error:
            refusal = error
    try:
        decode, constraints = _msgspec_decoder(kind), Constraints()
        check = constraints.check_of(kind)
    except (TypeError, NameError) as error:
        if refusal is not None or is_msgspecs:
            raise refusal or error from None
        _warn(where, f"its bytes may arrive as the base64 text that json= makes of them ({error})")
        return _pydantic_decoder(kind, has_bytes=False)
    if constraints.unenforced:
        _warn(where, f"this is not enforced: {', '.join(dict.fromkeys(constraints.unenforced))}")
    return lambda payload: check(decode(payload))


def _warn(where: str, problem: str) -> None:
    message = f"pydantic cannot fully decode {where}, so {problem}; use a BaseModel for that part"
    warnings.warn(message, UserWarning, stacklevel=7)  # The handler's decorator.


def _pydantic_decoder(kind: Any, *, has_bytes: bool) -> Decode:
    # Only a type that is no class can be given a config. The classes in it inherit that.
    wrapped: Any = tuple[kind] if has_bytes else kind
    try:
        adapter = pydantic_adapter(wrapped, {"val_json_bytes": "base64"} if has_bytes else None)
        _ = adapter.validator.title  # Raises for an undefined name, which would fail every event.
    except sys.modules["pydantic"].PydanticUserError as error:
        raise TypeError(error.message) from None
    validate = by_name(adapter.validate_json)
    return (lambda payload: validate(b"[%b]" % payload)[0]) if has_bytes else validate


def _msgspec_decoder(kind: Any) -> Decode:
    decode = msgspec.json.Decoder(kind, dec_hook=_decode_custom).decode
    # A decoder accepts any class, and would then reject every event.
    for cls in _custom_classes(msgspec.inspect.type_info(kind), set()):
        if not (cls is object or is_model(cls) or is_pydantic_type(cls)):
            raise TypeError(
                f"{cls.__name__} is not a built-in type, dataclass, TypedDict, msgspec Struct"
                " or pydantic model"
            )
    return decode


def _custom_classes(info: object, seen: set[int]) -> list[type]:
    """List the classes in a type's description that msgspec leaves to a hook."""
    if isinstance(info, msgspec.inspect.CustomType):
        return [info.cls]
    if id(info) in seen:
        return []
    seen.add(id(info))
    if isinstance(info, msgspec.inspect.Field):
        return _custom_classes(info.type, seen)
    members = msgspec.structs.astuple(info) if isinstance(info, msgspec.inspect.Type) else ()
    flat = [one for some in members for one in (some if isinstance(some, tuple) else [some])]
    return [cls for member in flat for cls in _custom_classes(member, seen)]


def _decode_custom(kind: Any, value: object) -> object:
    if kind is object:
        return value
    encoded = msgspec.json.encode(value)
    if is_model(kind):
        return kind.model_validate_json(encoded)
    return cached_adapter(kind).validate_json(encoded)
