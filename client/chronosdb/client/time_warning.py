"""The released import path of `chronosdb.common.time_warning`."""

from chronosdb.common.time_warning import *  # noqa: F403
