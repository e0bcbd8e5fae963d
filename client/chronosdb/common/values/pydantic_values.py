"""Encodes pydantic's values. This module never imports pydantic, but uses the application's."""

import inspect
import json
import sys
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any


def pydantic_adapter(kind: object) -> Any:
    """Return a `TypeAdapter` for a type. The application must have imported pydantic 2."""
    return sys.modules["pydantic"].TypeAdapter(kind)


cached_adapter: Any = lru_cache(maxsize=1024)(pydantic_adapter)


def by_name(validate: Callable[..., Any]) -> Callable[[Any], Any]:
    """Let a validator take a model's fields by name as well as by alias, from pydantic 2.11 on."""
    is_supported = "by_name" in inspect.signature(validate).parameters
    return partial(validate, by_name=True) if is_supported else validate


def is_pydantic_type(kind: object) -> bool:
    """Return whether a class is a model or defines its own validation, as `HttpUrl` does."""
    return hasattr(kind, "__get_pydantic_core_schema__") and "pydantic" in sys.modules


def dump_pydantic(value: object) -> object:
    """Convert a model to JSON values that validate as that model again.

    Raises:
        TypeError: pydantic does not know the value's type.
        ValueError: the value cannot be encoded without loss.
    """
    if not is_pydantic_type(kind := type(value)):
        raise TypeError(f"Encoding objects of type {kind.__name__} is unsupported")
    dump = cached_adapter(kind).dump_python
    return _checked(dump(value, mode="json", by_alias=True), dump(value, by_alias=True))


def _checked(encoded: Any, original: Any) -> object:
    """Compare pydantic's JSON form of a value with the original, and return a corrected form.

    Sets are sorted, so that the encoding is deterministic. A secret that was masked raises
    ValueError. A NaN or infinity that became null is put back, so that the JSON encoder refuses it.
    """
    if isinstance(original, set | frozenset) and isinstance(encoded, list):
        return sorted(encoded, key=json.dumps)
    if isinstance(original, dict) and isinstance(encoded, dict) and len(original) == len(encoded):
        return dict(zip(encoded, map(_checked, encoded.values(), original.values()), strict=True))
    if isinstance(original, list | tuple) and isinstance(encoded, list):
        return list(map(_checked, encoded, original)) if len(original) == len(encoded) else encoded
    if hasattr(original, "get_secret_value") and encoded == "**********":
        raise ValueError(
            f"a {type(original).__name__} would be stored as asterisks; exclude the field, or give"
            " it a field_serializer"
        )
    return original if encoded is None and isinstance(original, float) else encoded
