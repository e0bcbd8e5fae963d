"""The former name of `chronosdb.common.reuse`."""

import sys

from chronosdb.common import reuse

sys.modules[__name__] = reuse
