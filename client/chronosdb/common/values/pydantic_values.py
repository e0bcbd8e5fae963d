"""Reaches pydantic. This module never imports pydantic, but uses the application's."""

import inspect
import sys
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any


def pydantic_adapter(kind: object) -> Any:
    """Return a `TypeAdapter` for a type. The application must have imported pydantic 2."""
    return sys.modules["pydantic"].TypeAdapter(kind)


cached_adapter: Any = lru_cache(maxsize=1024)(pydantic_adapter)


def by_name(validate: Callable[..., Any]) -> Callable[[Any], Any]:
    """Let a validator take a model's fields both by name and by alias, from pydantic 2.11 on."""
    is_supported = "by_name" in inspect.signature(validate).parameters
    return partial(validate, by_name=True, by_alias=True) if is_supported else validate


def is_pydantic_type(kind: object) -> bool:
    """Return whether a class is a model or defines its own validation, as `HttpUrl` does."""
    return hasattr(kind, "__get_pydantic_core_schema__") and "pydantic" in sys.modules
