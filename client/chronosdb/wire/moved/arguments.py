"""The former name of `chronosdb.common.arguments`."""

import sys

from chronosdb.common import arguments

sys.modules[__name__] = arguments
