"""The former name of `chronosdb.common.retention`."""

import sys

from chronosdb.common import retention

sys.modules[__name__] = retention
