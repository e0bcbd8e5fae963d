"""The former name of `chronosdb.common.tokens`."""

import sys

from chronosdb.common import tokens

sys.modules[__name__] = tokens
