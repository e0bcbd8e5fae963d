"""The former name of `chronosdb.common.tls`."""

import sys

from chronosdb.common import tls

sys.modules[__name__] = tls
