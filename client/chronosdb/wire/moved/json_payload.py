"""The former name of `chronosdb.common.json_payload`."""

import sys

from chronosdb.common import json_payload

sys.modules[__name__] = json_payload
