"""The real broker inside a test, in virtual time: a year of waiting costs milliseconds.

`LocalNode`, the pytest fixture `chronos_node`, serves any client. `Broker`, the fixture
`chronos_broker`, runs trio tests wholly in virtual time. docs/testing.md has examples.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from chronosdb.testing.broker import START, Broker
    from chronosdb.testing.deliveries import Delivered
    from chronosdb.testing.local_node import LocalNode

__all__ = ["START", "Broker", "Delivered", "LocalNode"]


def __getattr__(name: str) -> object:
    # Import lazily: pytest loads this package's plugin even in runs that need no broker.
    if name in __all__:
        from chronosdb.testing import broker, local_node  # noqa: PLC0415

        return getattr(local_node if name == "LocalNode" else broker, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
