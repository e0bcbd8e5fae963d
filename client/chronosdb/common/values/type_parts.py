"""Takes a declared type apart, to see which library knows each part."""

import dataclasses
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import UnionType
from typing import Any, Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
from typing_extensions import is_typeddict

from chronosdb.common.values.pydantic_values import is_pydantic_type

_CONTAINERS: Final = list, dict, set, frozenset, tuple


def per_class[T](function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache a function of a class."""
    return lru_cache(maxsize=1024)(function)


def parts_of(kind: Any) -> list[Any]:
    """List `kind` and all types, constraints and field defaults nested in it.

    A pydantic model is listed, but its fields are not.
    """
    found = {}
    todo = [kind]
    while todo:
        part = todo.pop()
        if id(part) not in found:
            found[id(part)] = part
            todo += _children(part)
    return list(found.values())


def deep_parts(kind: Any) -> list[Any]:
    """List what `parts_of` lists, and the parts of the fields of models too."""
    found = {}
    todo = parts_of(kind)
    while todo:
        part = todo.pop()
        if id(part) not in found:
            found[id(part)] = part
            for field in part.model_fields.values() if is_model(part) else ():
                todo += parts_of(field.annotation)
    return list(found.values())


def generic_origin(model: Any) -> object:
    """Return a model's class without its type arguments."""
    return model.__pydantic_generic_metadata__["origin"] or model


def is_pydantics(kind: Any) -> bool:
    """Tell whether pydantic both writes and reads a type.

    It writes no class with fields, no bytes and no `Any` outside a model, because `json=` gives
    those another form.
    """
    parts = parts_of(kind)
    is_used = any(is_model(part) or needs_pydantic(part) for part in parts)
    others = Any, object, bytes, bytearray, memoryview
    return (
        is_used
        and hasattr(sys.modules.get("pydantic"), "TypeAdapter")
        and not any(has_fields(part) or isinstance(part, msgspec.Meta) for part in parts)
        and not any(part is other for part in parts for other in others)
    )


def _children(kind: Any) -> list[Any]:
    """Return the parts that `kind` contains directly; see `parts_of`."""
    if (origin := get_origin(kind)) is not None:
        args = [] if origin is Literal else list(get_args(kind))
        return args if args and origin in _CONTAINERS else [origin, *args]
    if not isinstance(kind, type):
        return [aliased(kind)]
    children: list[Any] = [Any] if kind in _CONTAINERS else []
    if dataclasses.is_dataclass(kind):
        children += [field.default for field in dataclasses.fields(kind)]
    if has_fields(kind):
        # The decoder reports an undefined name later, unless it can resolve the name itself.
        with suppress(NameError):
            children += get_type_hints(kind, include_extras=True).values()
    return children


def aliased(kind: Any) -> Any:
    """Return the type that a NewType or a `type` statement stands for, or else None."""
    return getattr(kind, "__supertype__", None) or getattr(kind, "__value__", None)


def has_fields(kind: Any) -> bool:
    """Tell whether `kind` is a dataclass, TypedDict, named tuple, Struct or attrs class."""
    return isinstance(kind, type) and (
        dataclasses.is_dataclass(kind)
        or is_typeddict(kind)
        or issubclass(kind, msgspec.Struct)
        or hasattr(kind, "_fields")
        or hasattr(kind, "__attrs_attrs__")
    )


def is_union(kind: Any) -> bool:
    """Tell whether `kind` is a union, in either notation."""
    return get_origin(kind) in {Union, UnionType}


def is_model(kind: object) -> bool:
    """Tell whether `kind` is a pydantic model, which encodes and checks all of its own fields."""
    return isinstance(kind, type) and hasattr(kind, "model_validate_json")


def is_constraint(part: object) -> bool:
    """Tell whether `part` is a class, annotation or field default that only pydantic understands."""
    packages = {cls.__module__.partition(".")[0] for cls in type(part).__mro__}
    return is_pydantic_type(part) or not packages.isdisjoint({"pydantic", "annotated_types"})


def other_encodings(parts: list[Any]) -> list[str]:
    """List the pydantic encodings in `parts` that could misread a published payload.

    `publish(json=...)` writes bytes as base64, and text unchanged.
    """
    pydantic = sys.modules["pydantic"]
    has_bytes = any(part is bytes for part in parts)
    found = set()
    for part in parts:
        if isinstance(part, pydantic.EncodedStr):
            found.add(f"text in {part.encoder.__name__}")
        elif isinstance(part, pydantic.EncodedBytes):
            found.add(part.encoder.__name__)
        elif has_bytes and has_own_config(part):
            found.add(getattr(part, "__pydantic_config__", {}).get("val_json_bytes", "base64"))
    return sorted(found - {"base64", "Base64Encoder", "Base64UrlEncoder"})


def shadowed_fields(parts: list[Any]) -> list[str]:
    """List the fields whose alias is the name of another field of the same class.

    `json=` writes fields by name, so such a field would read the other field's value.
    """
    found = []
    for kind in filter(has_fields, parts):
        with suppress(NameError):
            hints = get_type_hints(kind, include_extras=True)
            fields = getattr(kind, "__dataclass_fields__", {})
            for name, hint in hints.items():
                default = fields[name].default if name in fields else None
                declared = (*getattr(hint, "__metadata__", ()), default)
                aliases = [getattr(one, "validation_alias", None) for one in declared]
                if any(other in aliases for other in hints if other != name):
                    found.append(f"{kind.__name__}.{name}")
    return found


def has_own_config(part: object) -> bool:
    """Tell whether a class that is no model has pydantic settings, which replace its parent's."""
    has_config = hasattr(part, "__pydantic_validator__") or hasattr(part, "__pydantic_config__")
    return has_config and not is_model(part)


def needs_pydantic(part: Any) -> bool:
    """Tell whether msgspec would ignore or refuse this part of a type.

    A pydantic model alone does not count, because our hook lets msgspec decode it. A union of a
    model with another type than None does count.
    """
    if is_union(part):
        members = [one for one in get_args(part) if one is not type(None)]
        return len(members) > 1 and any(map(is_model, members))
    if get_origin(part) is not None or is_model(part):
        return False
    return is_constraint(part) or has_own_config(part)
