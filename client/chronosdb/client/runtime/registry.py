"""Lists of callbacks that apply to the whole process."""

from collections.abc import Callable
from contextlib import suppress


class Registry[T](list[T]):
    """A list whose items are removed through the function that `add` returns."""

    def add(self, item: T) -> Callable[[], None]:
        """Append `item`, and return a function that removes it."""

        def remove() -> None:
            with suppress(ValueError):
                self.remove(item)

        self.append(item)
        return remove
