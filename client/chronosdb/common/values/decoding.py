"""The decoding of a payload into a declared type: the inverse of `json=`.

pydantic decodes a type that uses any of its features, and msgspec decodes all other types. If
pydantic cannot handle such a type, as with a Struct, msgspec decodes it and pydantic's rules are
then applied to the result.
"""

import json
import sys
import warnings
from collections.abc import Callable
from typing import Any, Final, Never, TypeAlias, get_args, get_origin

import msgspec
from typing_extensions import NoExtraItems

from chronosdb.common.values.constraints import Constraints
from chronosdb.common.values.core_schemas import adapted_validator, model_reader
from chronosdb.common.values.pydantic_values import (
    by_name,
    cached_adapter,
    is_pydantic_type,
    pydantic_adapter,
)
from chronosdb.common.values.records import field_of_key, pairs
from chronosdb.common.values.schema_parts import Schema, aliases_in, schemas_of
from chronosdb.common.values.type_parts import (
    is_model,
    is_pydantics,
    needs_pydantic,
    other_encodings,
    parts_of,
    shadowed_fields,
)

Decode: TypeAlias = Callable[[bytes], object]

#: The oldest supported pydantic. The application installs its own, so we can only warn.
LOWEST_PYDANTIC: Final = (2, 13)


def decoder(kind: Any, where: str) -> Decode:
    """Return a function that decodes a payload, or raises ValueError or `msgspec.DecodeError`.

    `where` names the parameter in messages. A warning is issued for the rules of `kind` that the
    function cannot enforce.

    Raises:
        TypeError: JSON cannot be decoded into `kind`.
    """
    if kind is bytes:
        return bytes
    if kind is str:
        return bytes.decode
    try:
        parts = parts_of(kind)
        if _has_pydantic() and (any(map(needs_pydantic, parts)) or is_pydantics(kind)):
            return _in_order(_mixed_decoder(kind, parts, where), schemas_for(kind))
        return _in_order(_msgspec_decoder(kind), schemas_for(kind))
    except TypeError as error:
        reason = str(error)
    except NameError as error:
        reason = f"{error}; define or import it at module level, before the handler"
    except RecursionError:
        reason = "a `type` alias refers to itself; use Any, or make it a field of a pydantic model"
    raise TypeError(f"cannot decode JSON for {where}: {reason}")


def schemas_for(kind: Any) -> list[Schema]:
    """List pydantic's schemas of a type, or else those of the parts that pydantic decodes."""
    if not _has_pydantic():
        return []
    parts = parts_of(kind)
    with warnings.catch_warnings(action="ignore"):  # The decoder gives them.
        whole = schemas_of(kind) if any(map(needs_pydantic, parts)) else []
        return whole or [one for part in filter(is_model, parts) for one in schemas_of(part)]


def _has_pydantic() -> bool:
    return hasattr(sys.modules.get("pydantic"), "TypeAdapter")


def _in_order(decode: Decode, schemas: list[Schema]) -> Decode:
    """Give TypedDicts the payload's order of keys. pydantic gives them that of their class."""
    if all(schema["type"] != "typed-dict" for schema in schemas):
        return decode
    aliases = aliases_in(schemas)

    def ordered(payload: bytes) -> object:
        value = decode(payload)
        for data, part in pairs(json.loads(payload), value, aliases):
            if type(data) is type(part) is dict and list(data) != list(part):
                for name in [field_of_key(part, key, aliases) for key in data]:
                    if name is not None:
                        part[name] = part.pop(name)
        return value

    return ordered


def _mixed_decoder(kind: Any, parts: list[Any], where: str) -> Decode:
    """Return the decoder for a type that uses pydantic's features, and warn of any gaps.

    pydantic is tried first, unless the type contains a Struct or a `msgspec.Meta`. Otherwise
    msgspec decodes, and `Constraints` checks the result.
    """
    version = sys.modules["pydantic"].VERSION
    if tuple(map(int, version.split(".")[:2])) < LOWEST_PYDANTIC:
        _warn(where, "upgrade it from {} to {}.{} or later".format(version, *LOWEST_PYDANTIC))
    if encodings := other_encodings(parts):
        _warn(
            where, f"what json= writes may be mistaken for {', '.join(encodings)}, or the reverse"
        )
    if shadowed := shadowed_fields(parts):
        _warn(where, f"the alias of {', '.join(shadowed)} reads what json= wrote for another field")
    refusal: Exception | None = None
    if not any(isinstance(part, msgspec.Meta | type(msgspec.Struct)) for part in parts):
        try:
            return _pydantic_decoder(kind, parts)
        except TypeError as error:
            refusal = error
    constraints = Constraints()
    try:
        decode = _msgspec_decoder(kind)
        check = constraints.check_of(kind)
    except (TypeError, NameError) as error:
        raise refusal or error from None
    if constraints.unenforced:
        _warn(where, f"this is not enforced: {', '.join(dict.fromkeys(constraints.unenforced))}")
    return lambda payload: check(decode(payload))


def _warn(where: str, problem: str) -> None:
    message = f"pydantic cannot fully decode {where}, so {problem}; use a BaseModel for that part"
    # The stack level makes the warning point at the handler's decorator.
    warnings.warn(message, UserWarning, stacklevel=7)


def _pydantic_decoder(kind: Any, parts: list[Any]) -> Decode:
    """Return a decoder that uses only pydantic. Raise TypeError if it cannot handle `kind`."""
    try:
        # Build the validator now. An undefined name then raises here, instead of failing every
        # event.
        _ = pydantic_adapter(kind).validator.title
    except sys.modules["pydantic"].PydanticUserError as error:
        raise TypeError(error.message) from None
    validator = adapted_validator(kind, has_bytes=any(part is bytes for part in parts))
    return by_name(validator.validate_json)


def _msgspec_decoder(kind: Any) -> Decode:
    """Return a decoder that uses msgspec. Raise TypeError if it cannot handle `kind`."""
    decode = msgspec.json.Decoder(kind, dec_hook=_decode_custom).decode
    for part in parts_of(kind):
        extra: Any = getattr(part, "__extra_items__", NoExtraItems)
        if extra is not NoExtraItems and extra is not Never:
            raise TypeError(f"the extra items of {part.__name__} would be lost; use a dict field")
        if get_origin(part) is dict and get_args(part)[:1] == (bool,):
            raise TypeError("a bool cannot be a key; use a list of pairs")
    # msgspec builds a decoder for any class, and would fail only later, for every event.
    for cls in _custom_classes(msgspec.inspect.type_info(kind), set()):
        if not (cls is object or is_model(cls) or is_pydantic_type(cls)):
            raise TypeError(
                f"{cls.__name__} is not a built-in type, dataclass, TypedDict, msgspec Struct"
                " or pydantic model"
            )
    return decode


def _custom_classes(info: object, seen: set[int]) -> list[type]:
    """List the classes in a `msgspec.inspect` description that msgspec cannot decode itself."""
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
    """Decode a value whose type msgspec does not know, by passing it to pydantic as JSON."""
    if kind is object:
        return value
    encoded = msgspec.json.encode(value)
    if is_model(kind):
        return model_reader(kind)(encoded)
    return cached_adapter(kind).validate_json(encoded)
