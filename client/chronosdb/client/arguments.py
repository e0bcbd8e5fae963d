"""The released import path of `chronosdb.wire.arguments`."""

from chronosdb.wire.arguments import *  # noqa: F403
