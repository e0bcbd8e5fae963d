"""Refuses a declared type that shows that its values would not arrive as they were sent."""

import datetime as dt
from collections.abc import Iterator, Mapping
from decimal import Decimal
from enum import StrEnum
from itertools import chain, combinations
from typing import Annotated, Any, Final, get_args, get_origin
from uuid import UUID

from chronosdb.common.values.comparing import must_travel
from chronosdb.common.values.plain import MASKED
from chronosdb.common.values.type_parts import deep_parts, has_fields, is_model, is_union, parts_of

#: JSON has only text for these.
_TEXTUAL: Final = bytes, dt.date, dt.time, dt.timedelta, UUID, Decimal, StrEnum


def check_lossless(kind: Any, where: str, *, is_result: bool) -> None:
    """Raise TypeError for a type that cannot carry its values.

    A result cannot be refused before its task has run, so one doubtful value is enough for that.
    """
    doubts = _doubts(kind) if is_result else ()
    for problem in chain(_problems(kind, is_result=is_result), doubts):
        raise TypeError(f"JSON cannot carry {where}: {problem}")


def _problems(kind: Any, *, is_result: bool) -> Iterator[str]:
    if _is_masked(kind):
        yield f"a secret {MASKED}"
    for part in deep_parts(kind):
        origin = get_origin(part)
        args = get_args(part)
        if is_union(part):
            for one, other in combinations(filter(is_model, args), 2):
                if _are_alike(one, other, sometimes=is_result):
                    yield (
                        f"{one.__name__} and {other.__name__} can have the same JSON: give each a"
                        " Literal field with a value of its own"
                    )
        elif isinstance(origin, type) and issubclass(origin, Mapping) and args:
            if not _is_key(args[0]):
                yield f"the keys of {part} cannot be written as text: use a list of pairs"
        elif is_model(part) and not _has_own_rules(part):
            yield from (
                f"{part.__name__}.{name} {MASKED}"
                for name, field in part.model_fields.items()
                if _is_masked(field.annotation) and not (field.metadata or field.exclude)
            )


def _doubts(kind: Any) -> Iterator[str]:
    """Yield the parts of a type that lose only some of their values."""
    for part in deep_parts(kind):
        if is_union(part) and str in get_args(part):
            yield from (
                f"str and {one.__name__} can have the same JSON: declare one of them"
                for one in get_args(part)
                if isinstance(one, type) and issubclass(one, _TEXTUAL)
            )
        elif is_model(part) and not _has_own_rules(part):
            excluded = [name for name, field in part.model_fields.items() if field.exclude]
            for name in (*excluded, *part.__private_attributes__):
                yield f"{part.__name__}.{name} is not written: return a model without it"


def _is_key(kind: Any) -> bool:
    if get_origin(kind) is Annotated:  # It may have a serializer.
        return True
    classes = [get_origin(part) or part for part in parts_of(kind)]
    return not any(
        cls in (tuple, frozenset, type(None)) or has_fields(cls) or is_model(cls) for cls in classes
    )


def _is_masked(kind: Any) -> bool:
    if get_origin(kind) is Annotated:
        return False
    return hasattr(kind, "get_secret_value") or any(map(_is_masked, get_args(kind)))


def _has_own_rules(model: Any) -> bool:
    rules = model.__pydantic_decorators__
    own = rules.field_serializers or rules.model_serializers or rules.model_validators
    return bool(own or model.model_config.get("json_encoders"))


def _are_alike(one: Any, other: Any, *, sometimes: bool) -> bool:
    """Tell whether two models accept each other's JSON: always, or at least with the fewest fields."""
    if any(
        _has_own_rules(cls) or cls.__pydantic_decorators__.field_validators for cls in (one, other)
    ):
        return False
    fields = one.model_fields, other.model_fields
    written = {
        name
        for some in fields
        for name, field in some.items()
        if not sometimes or field.is_required() or must_travel(field)
    }
    shapes = [
        {
            name: (it.annotation, it.metadata, it.alias)
            for name, it in some.items()
            if name in written
        }
        for some in fields
    ]
    return bool(shapes[0] == shapes[1])
