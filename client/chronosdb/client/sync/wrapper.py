"""Blocking wrappers that keep an async method's signature, docstring and errors."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial, wraps
from typing import Concatenate

from chronosdb.client.sync.bridge import Bridge


class SyncWrapper[C]:
    """Base class for blocking wrappers of async client objects."""

    def __init__(self, bridge: Bridge, wrapped: C) -> None:
        self.__bridge = bridge
        self.__wrapped = wrapped

    @property
    def _bridge(self) -> Bridge:
        return self.__bridge

    @property
    def _wrapped(self) -> C:
        return self.__wrapped


def blocking[C, **P, T](
    method: Callable[Concatenate[C, P], Awaitable[T]],
) -> Callable[Concatenate[SyncWrapper[C], P], T]:
    """Wrap an async method as a blocking method."""

    @wraps(method)
    def call(self: SyncWrapper[C], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._bridge.call(partial(method, self._wrapped, *args, **kwargs))

    return call


def streaming[C, **P, T](
    method: Callable[Concatenate[C, P], AsyncIterator[T]],
) -> Callable[Concatenate[SyncWrapper[C], P], Iterator[T]]:
    """Wrap a method that returns an async iterator so that it returns a blocking one."""

    @wraps(method)
    def iterate(self: SyncWrapper[C], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return self._bridge.iterate(partial(method, self._wrapped, *args, **kwargs))

    return iterate
