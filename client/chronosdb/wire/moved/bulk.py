"""The former name of `chronosdb.common.bulk`."""

import sys

from chronosdb.common import bulk

sys.modules[__name__] = bulk
