"""The released import path of `chronosdb.wire.meta`."""

from chronosdb.wire.meta import *  # noqa: F403
