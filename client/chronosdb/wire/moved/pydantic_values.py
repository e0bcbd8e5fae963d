"""The former name of `chronosdb.common.pydantic_values`."""

import sys

from chronosdb.common import pydantic_values

sys.modules[__name__] = pydantic_values
