"""The released import path of `chronosdb.wire.bulk`."""

from chronosdb.wire.bulk import *  # noqa: F403
