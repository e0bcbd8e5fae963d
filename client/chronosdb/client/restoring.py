"""The released import path of `chronosdb.common.bulk`."""

from chronosdb.common.bulk import *  # noqa: F403
