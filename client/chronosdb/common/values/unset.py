"""Tells pydantic which unset fields to leave out, where its `exclude_unset` would lose a value."""

from collections.abc import Iterable, Mapping
from itertools import chain, count, islice
from typing import Any

from chronosdb.common.values.comparing import omissible
from chronosdb.common.values.records import SEQUENCES, column, field_names
from chronosdb.common.values.type_parts import is_model, per_class


def exclusions(value: Any) -> dict[Any, Any]:
    """Return pydantic's `exclude` for the fields that a reader fills in and leaves unset."""
    return _of_all([value])[0]


def declared_exclusions(value: Any, got: Any) -> dict[Any, Any]:
    """Do as `exclusions`, but spare the models that are plain JSON in `got`, the decoded value.

    Their reader has no class from which to fill in a field.
    """
    found: dict[Any, Any] = {}
    parts: Iterable[tuple[Any, ...]] = ()
    if (names := field_names(type(got))) is not None and not isinstance(got, tuple):
        if field_names(type(value)) != names or is_model(type(value)) != is_model(type(got)):
            return {}  # The comparison refuses it.
        if getattr(type(got), "__pydantic_root_model__", False):
            return declared_exclusions(value.root, got.root)
        found = dict.fromkeys(omissible(value) if is_model(type(value)) else (), True)
        parts = ((name, *column([value, got], name)) for name in names if name not in found)
    elif isinstance(value, Mapping) and isinstance(got, Mapping):
        parts = zip(value, value.values(), got.values(), strict=False)
    elif isinstance(value, SEQUENCES) and isinstance(got, SEQUENCES):
        parts = zip(count(), value, got)
    return found | {at: some for at, *pair in parts if (some := declared_exclusions(*pair))}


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
