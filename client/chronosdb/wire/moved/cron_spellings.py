"""The former name of `chronosdb.common.cron_spellings`."""

import sys

from chronosdb.common import cron_spellings

sys.modules[__name__] = cron_spellings
