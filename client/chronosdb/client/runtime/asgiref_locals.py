"""Gives a handler's thread its own `asgiref.local.Local`s, in which Django keeps its caches.

A `Local` stores its attributes in a context variable, and each call runs in a new copy of the event
loop's context. Left alone, threads would share the loop's cache clients, or open new ones in each call.

asgiref has no interface that lists `Local`s. So this module knows the name of their variables, and
their values: a dict, or in later versions an object with `data` and `thread_id`. It ignores any other.
"""

from __future__ import annotations

import datetime as dt
import sys
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar, copy_context
from copy import copy
from enum import Enum
from gettext import NullTranslations
from inspect import iscoroutinefunction
from numbers import Number
from types import ModuleType, NoneType
from typing import Any, Final, TypeAlias
from uuid import UUID

from chronosdb.client.runtime.threads import thread_id

_Attributes: TypeAlias = dict[str, object]
Locals: TypeAlias = dict[ContextVar[Any], _Attributes]

#: The name of both the module and its variables.
_NAME: Final = "asgiref.local"
#: A thread with more starts afresh, because its calls must be creating `Local`s.
_KEPT_MAX: Final = 64
#: What threads may share. This includes Django's language, time zone, script prefix and URLconf.
_CONSTANTS: Final = (
    *(NoneType, str, bytes, Number, UUID, Enum, dt.date, dt.timedelta),
    *(dt.tzinfo, NullTranslations, ModuleType, type),
)
_COLLECTIONS: Final = (dict, list, tuple, set, frozenset)
#: Django's classes that belong to one call although they may have `close`. A SQL connection is in
#: a context variable only if it belongs to an event loop, which ends with the call.
_DJANGO_PER_CALL: Final = frozenset({"Model", "HttpRequest", "BaseDatabaseWrapper"})


def current_locals() -> Locals:
    """Return the attributes of each `Local` in the current context."""
    return {variable: attributes for variable, _, attributes in _locals()}


class ThreadLocals:
    """The *resources*, such as clients, that one thread's calls have put into `Local`s.

    Data, such as a language or a tenant, ends with its call. `shared` is what the calls of all
    threads inherit, unlike what async middleware sets for one call.
    """

    def __init__(self, shared: Locals) -> None:
        self._shared = shared
        self._inherited: Locals = {}
        self._kept: dict[ContextVar[Any], Any] = {}

    def __enter__(self) -> None:
        """Before a call: replace the shared resources in its context with the thread's own."""
        self._inherited = {}
        for variable, storage, attributes in _locals():
            shared = self._shared.get(variable, {})
            inherited = self._inherited[variable] = {
                name: value
                for name, value in attributes.items()
                if shared.get(name) is not value or _is_inherited(value, storage)
            }
            variable.set(_storage_like(storage, dict(inherited)))
        for variable, storage in self._kept.items():
            inherited = self._inherited.get(variable, {})
            shared = self._shared.get(variable, {})
            # A default from the program's start, such as None, must not hide the thread's client.
            of_call = {name: one for name, one in inherited.items() if shared.get(name) is not one}
            variable.set(_storage_like(storage, inherited | _attributes(storage) | of_call))

    def __exit__(self, *_error: object) -> None:
        """After a call: remember its resources for the next."""
        self._kept = {}
        for variable, storage, attributes in _locals():
            inherited = self._inherited.get(variable, {})
            resources = {
                name: value
                for name, value in attributes.items()
                if inherited.get(name) is not value and _is_resource(value)
            }
            if resources:
                self._kept[variable] = _storage_like(storage, resources)
        if len(self._kept) > _KEPT_MAX:
            self._kept = {}


def _locals() -> Iterator[tuple[ContextVar[Any], Any, _Attributes]]:
    """Yield the variable, its value and the attributes of each `Local` of the current context."""
    if _NAME in sys.modules:
        for variable, storage in copy_context().items():
            if variable.name == _NAME and isinstance(attributes := _attributes(storage), dict):
                yield variable, storage, attributes


def _attributes(storage: Any) -> Any:
    return getattr(storage, "data", None) if hasattr(storage, "thread_id") else storage


def _storage_like(storage: Any, attributes: _Attributes) -> Any:
    """Return a value for a `Local`'s variable that shows `attributes` to the calling thread."""
    if isinstance(storage, dict):
        return attributes
    own = copy(storage)
    own.data = attributes
    own.thread_id = thread_id()
    return own


def _is_inherited(value: Any, storage: Any) -> bool:
    """Tell whether threads see a value that the program set before it started its worker.

    Where the storage is a dict, asgiref itself shows them everything, and only resources are hidden.
    """
    if isinstance(storage, dict):
        return not _is_resource(value)
    return issubclass(type(value), _CONSTANTS)


def _is_resource(value: Any) -> bool:
    """Tell whether a value is a blocking client or connection, or a collection of only such."""
    kind = type(value)  # `isinstance` would evaluate a lazy object.
    if not issubclass(kind, _COLLECTIONS):
        return _is_client(kind)
    members = value.values() if issubclass(kind, dict) else value
    return bool(members) and all(_is_client(type(one)) for one in members)


def _is_client(kind: type) -> bool:
    """Recognize a client by its `close`. Anything else may be a tenant, which must not leak."""
    close = getattr(kind, "close", None)
    if not callable(close) or iscoroutinefunction(close):
        return False
    of_django = {base.__name__ for base in kind.__mro__ if base.__module__.startswith("django.")}
    return not (issubclass(kind, AbstractAsyncContextManager) or of_django & _DJANGO_PER_CALL)
