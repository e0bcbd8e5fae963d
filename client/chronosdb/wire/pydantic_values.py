"""The encoding of pydantic's values, for applications that use pydantic. It is never imported."""

from __future__ import annotations

import json
import sys
from functools import lru_cache
from typing import Any


def pydantic_adapter(kind: object) -> Any:
    """Return a `TypeAdapter` for a type. The application must have imported pydantic 2."""
    return sys.modules["pydantic"].TypeAdapter(kind)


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
    dump = _adapter(kind).dump_python
    return _checked(dump(value, mode="json", by_alias=True), dump(value, by_alias=True))


_adapter: Any = lru_cache(maxsize=1024)(pydantic_adapter)


def _checked(encoded: Any, original: Any) -> object:
    """Sort what was a set, and refuse what pydantic has masked or turned into null."""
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
