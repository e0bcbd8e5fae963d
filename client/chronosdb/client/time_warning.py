"""The released import path of `chronosdb.wire.time_warning`."""

from chronosdb.wire.time_warning import *  # noqa: F403
