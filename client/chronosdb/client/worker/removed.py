"""The last release's options of a worker that are gone, and why none is needed."""

from collections.abc import Callable
from functools import wraps
from typing import Any, cast


def refusing[F: Callable[..., Any]](option: str, reason: str) -> Callable[[F], F]:
    """Return a decorator that explains the TypeError for a removed keyword argument."""

    def decorate(function: F) -> F:
        @wraps(function)
        def checked(*args: Any, **options: Any) -> Any:
            if option in options:
                raise TypeError(f"delete {option}: this option is gone, because {reason}")
            return function(*args, **options)

        return cast("F", checked)

    return decorate
