"""The client's logger, which is silent until the application configures logging."""

from __future__ import annotations

import logging
from typing import Final

log: Final = logging.getLogger("chronosdb.client")
log.addHandler(logging.NullHandler())
