"""The released import path of `chronosdb.common.arguments`."""

from chronosdb.common.arguments import *  # noqa: F403
