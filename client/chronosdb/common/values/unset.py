"""Tells pydantic which unset fields to leave out, where its `exclude_unset` would lose a value."""

from collections.abc import Mapping
from itertools import chain, islice
from typing import Any

from chronosdb.common.values.comparing import omissible
from chronosdb.common.values.records import SEQUENCES, column, field_names
from chronosdb.common.values.type_parts import is_model, per_class


def exclusions(value: Any) -> dict[Any, Any]:
    """Return pydantic's `exclude` for the fields that a reader fills in and leaves unset."""
    return _of_all([value])[0]


def _of_all(values: list[Any]) -> list[dict[Any, Any]]:
    """Return the exclusions of each value. Those of one class are found together, which is faster."""
    classes = set(map(type, values))
    if not any(map(_can_hold_models, classes)):
        return [{}] * len(values)
    if len(classes) > 1:
        return list(map(exclusions, values))
    [cls] = classes
    if getattr(cls, "__pydantic_root_model__", False):
        return _of_all([one.root for one in values])
    if (names := field_names(cls)) is None or issubclass(cls, tuple):
        return _of_containers(values, has_keys=issubclass(cls, Mapping))
    omitted = map(omissible, values) if is_model(cls) else [[]] * len(values)
    found: list[dict[Any, Any]] = [dict.fromkeys(some, True) for some in omitted]
    for name in names:
        if any(inner := _of_all(column(values, name))):
            found = [
                {name: some} | own if some else own for own, some in zip(found, inner, strict=True)
            ]
    return found


def _of_containers(values: list[Any], *, has_keys: bool) -> list[dict[Any, Any]]:
    items = iter(_of_all(list(chain(*[one.values() if has_keys else one for one in values]))))
    found: list[dict[Any, Any]] = []
    for one in values:
        inner = list(islice(items, len(one)))
        if any(inner) and inner.count(inner[0]) == len(inner):
            found.append({"__all__": inner[0]})
        else:
            places = zip(one if has_keys else range(len(one)), inner, strict=True)
            found.append({place: some for place, some in places if some})
    return found


@per_class
def _can_hold_models(cls: type) -> bool:
    return field_names(cls) is not None or issubclass(cls, (Mapping, *SEQUENCES))
