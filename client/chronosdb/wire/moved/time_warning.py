"""The former name of `chronosdb.common.time_warning`."""

import sys

from chronosdb.common import time_warning

sys.modules[__name__] = time_warning
