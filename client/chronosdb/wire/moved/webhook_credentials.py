"""The former name of `chronosdb.common.webhook_credentials`."""

import sys

from chronosdb.common import webhook_credentials

sys.modules[__name__] = webhook_credentials
