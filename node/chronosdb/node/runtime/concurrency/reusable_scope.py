"""A cancel scope for a task that runs many short blocks, of which few are cancelled."""

from types import TracebackType
from typing import final

import trio


@final
class ReusableScope:
    """Acts as a new `trio.CancelScope` after each `reset`, at a fraction of the cost.

    It leaves trio's scope open after a block, unless that was cancelled. So all its blocks, and the
    final `close`, must be in the same task and directly within the same enclosing scope.
    """

    def __init__(self) -> None:
        self.cancel_called = False
        self._scope: trio.CancelScope | None = None
        self._is_in_block = False

    def __enter__(self) -> None:
        if self._scope is None:
            self._scope = trio.CancelScope().__enter__()
        self._is_in_block = True
        if self.cancel_called:
            self._scope.cancel()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        self._is_in_block = False
        if not self.cancel_called:
            return False
        scope, self._scope = self._scope, None
        assert scope is not None
        return bool(scope.__exit__(kind, error, traceback))

    def cancel(self) -> None:
        """Cancel the present block, or else the next one."""
        self.cancel_called = True
        if self._is_in_block and self._scope is not None:
            self._scope.cancel()

    def reset(self) -> None:
        """Forget an earlier `cancel`."""
        assert not self._is_in_block
        self.cancel_called = False

    def close(self) -> None:
        """Leave trio's scope."""
        scope, self._scope = self._scope, None
        if scope is not None:
            scope.__exit__(None, None, None)
