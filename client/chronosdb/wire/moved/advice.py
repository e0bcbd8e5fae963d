"""The former name of `chronosdb.common.advice`."""

import sys

from chronosdb.common import advice

sys.modules[__name__] = advice
