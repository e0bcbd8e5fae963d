"""The real broker inside a test, in virtual time: a year of waiting costs milliseconds.

`LocalNode`, the pytest fixture `chronos_node`, serves any client. `Broker`, the fixture
`chronos_broker`, runs trio tests wholly in virtual time. docs/testing.md has examples.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from chronosdb.testing.broker import START, Broker
    from chronosdb.testing.deliveries import Delivered
    from chronosdb.testing.errors import raise_errors
    from chronosdb.testing.local_node import LocalNode

__all__ = ["START", "Broker", "Delivered", "LocalNode", "raise_errors"]


def __getattr__(name: str) -> object:
    # Import lazily: pytest loads this package's plugin even in runs that need no broker.
    if name in __all__:
        from chronosdb.testing import broker, errors, local_node  # noqa: PLC0415

        return getattr({"LocalNode": local_node, "raise_errors": errors}.get(name, broker), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
