"""Gives a handler's thread its own `asgiref.local.Local`s, in which Django keeps its caches.

A `Local` stores its attributes in a context variable, and each call runs in a new copy of the event
loop's context. Left alone, threads would share the loop's cache clients, or open new ones in each call.

asgiref has no interface that lists `Local`s. So this module knows the name of their variables, and
their values: a dict, or in later versions an object with `data` and `thread_id`.
If a trial shows that this has changed, each call creates its own caches.
"""

import functools
import logging
import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from copy import copy
from operator import attrgetter
from typing import Any, Final, TypeAlias

from chronosdb.client.runtime.threads import new_queue, thread_id

_Attributes: TypeAlias = dict[str, object]
Locals: TypeAlias = dict[ContextVar[Any], _Attributes]

#: The name of both the module and its variables.
_NAME: Final = "asgiref.local"
#: A thread with more starts afresh, because its calls must be creating `Local`s.
_KEPT_MAX: Final = 64
_CACHES: Final = "django.core.cache.backends.base"
_MEMCACHED: Final = "django.core.cache.backends.memcached"
#: The attributes of a cache that decide which entries a call reads and writes.
_settings_of: Final = attrgetter("key_prefix", "version", "key_func", "default_timeout")

_log: Final = logging.getLogger("chronosdb.worker")

#: The threads of this process that are in a call.
_calling: Final[set[ThreadLocals]] = set()
#: The caches that could not be closed when their calls ended.
_dropped: Final = weakref.WeakSet[Any]()
#: Holds the one token of `_exclusively`. Unlike a lock, the queue is not replaced by gevent.
_token: Final = new_queue()
_token.put(None)


def current_locals() -> Locals:
    """Return the attributes of each `Local` in the current context."""
    if not _has_asgiref() or not _is_understood():
        return {}
    return {variable: attributes for variable, _, attributes in _locals()}


class ThreadLocals:
    """The Django caches that one thread's calls have opened.

    Anything else in a `Local` ends with its call, because even a client can carry a tenant. `shared`
    is what the calls of all threads inherit, unlike what async middleware sets for one call.
    """

    def __init__(self, shared: Locals) -> None:
        self._shared = shared
        self._inherited: Locals = {}
        self._kept: dict[ContextVar[Any], Any] = {}

    def __enter__(self) -> None:
        _calling.add(self)
        if _has_asgiref():
            with _exclusively():
                if _is_understood():
                    self._lend_caches()
                else:
                    _hide_caches()

    def __exit__(self, *_error: object) -> None:
        _calling.discard(self)
        if _has_asgiref():
            with _exclusively():
                if _is_understood():
                    self._keep_caches()
                while _dropped and not _calling:
                    with suppress(Exception):
                        _dropped.pop().close()

    def _lend_caches(self) -> None:
        """Before a call: hide the shared clients in its context, and add the thread's caches."""
        self._inherited = {}
        for variable, storage, attributes in _locals():
            shared = self._shared.get(variable, {})
            inherited = self._inherited[variable] = {
                name: value
                for name, value in attributes.items()
                if shared.get(name) is not value
                or _is_inherited(value, storage, is_changed=attributes is not shared)
            }
            variable.set(_storage_like(storage, dict(inherited)))
        for variable, storage in self._kept.items():
            inherited = self._inherited.get(variable, {})
            shared = self._shared.get(variable, {})
            # A default from the program's start, such as None, must not hide the thread's cache.
            of_call = {name: one for name, one in inherited.items() if shared.get(name) is not one}
            variable.set(_storage_like(storage, inherited | _attributes(storage) | of_call))

    def _keep_caches(self) -> None:
        """After a call: keep those of its caches that the next call can use."""
        self._kept = {}
        for variable, storage, attributes in _locals():
            inherited = self._inherited.get(variable, {})
            caches = {
                name: value
                for name, value in attributes.items()
                if inherited.get(name) is not value and _is_cache(value) and _recycle(name, value)
            }
            if caches:
                self._kept[variable] = _storage_like(storage, caches)
        if len(self._kept) > _KEPT_MAX:
            self._kept = {}


@contextmanager
def _exclusively() -> Iterator[None]:
    """Keep other calls from starting during a block, which may close caches."""
    _token.get()
    try:
        yield
    finally:
        _token.put(None)


def _has_asgiref() -> bool:
    """Tell whether the program has imported asgiref, and no thread is still doing so."""
    module = sys.modules.get(_NAME)
    return module is not None and not getattr(module.__spec__, "_initializing", False)


@functools.cache
def _is_understood() -> bool:
    """Tell whether this module can read and replace a `Local`'s attributes. Warn once if not."""

    def trial() -> bool:
        local = sys.modules[_NAME].Local()
        local.value = "old"
        [(variable, storage, attributes)] = _locals()
        variable.set(_storage_like(storage, {"value": "new"}))
        return bool(attributes == {"value": "old"} and local.value == "new")

    with suppress(Exception):
        if Context().run(trial):
            return True
    _log.warning(
        "this version of asgiref stores a Local in an unknown way, so each call of a `def` handler"
        " creates its own Django caches, and may not see what async middleware puts into a Local;"
        " upgrade ChronosDB, or install an earlier asgiref"
    )
    return False


def _hide_caches() -> None:
    """Hide the caches that a call has inherited, without using anything of asgiref."""
    with suppress(Exception):  # Django is not in use.
        caches = sys.modules["django.core.cache"].caches
        for alias in caches:
            with suppress(AttributeError):
                del caches[alias]


def _locals() -> Iterator[tuple[ContextVar[Any], Any, _Attributes]]:
    """Yield the variable, its value and the attributes of each `Local` of the current context."""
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


def _is_inherited(value: object, storage: object, *, is_changed: bool) -> bool:
    """Tell whether a call sees a value that the program set before it started its worker.

    If asgiref's storage is a dict, threads see all such values, and only the caches are hidden. Later
    versions hide them all. But if middleware has changed the `Local`, it may have set that value again.
    """
    if isinstance(storage, dict):
        return not _is_cache(value)
    return is_changed and not hasattr(type(value), "close")


def _recycle(alias: str, cache: Any) -> bool:
    """Close a cache, as Django does after a request, and tell whether the next call can use it.

    Another running call may be using the cache through a module's variable, or may share its pool.
    The cache is then dropped.
    """
    with suppress(Exception):  # The next call then creates a new one.
        base = sys.modules[_CACHES].BaseCache
        if getattr(cache.close, "__func__", None) is not base.close:
            if _calling:
                _drop(cache)
                return False
            cache.close()
        settings = sys.modules["django.conf"].settings
        options = settings.CACHES.get(alias, {}) if settings.configured else {}
        return _settings_of(cache) == _settings_of(base(options))
    return False


def _drop(cache: Any) -> None:
    """Have a cache closed once no call runs, or sooner if that can disturb no call.

    Django's memcached caches own their clients, which so can be closed with the cache's last
    reference. A pooled client is a reference cycle, and would stay open until a full collection.
    """
    _dropped.add(cache)
    memcached = getattr(sys.modules.get(_MEMCACHED), "BaseMemcachedCache", None)
    client = vars(cache).get("_cache")
    if memcached and client is not None and type(cache)._cache is memcached._cache:  # noqa: SLF001 - Django has no public name
        weakref.finalize(cache, client.disconnect_all)


def _is_cache(value: object) -> bool:
    kind = type(value)  # `isinstance` would evaluate a lazy object.
    return issubclass(kind, getattr(sys.modules.get(_CACHES), "BaseCache", ()))
