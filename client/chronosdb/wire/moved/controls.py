"""The former name of `chronosdb.common.controls`."""

import sys

from chronosdb.common import controls

sys.modules[__name__] = controls
