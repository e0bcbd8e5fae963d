"""The client's loggers. The first is silent until the application configures logging."""

import logging
from typing import Final

log: Final = logging.getLogger("chronosdb.client")
log.addHandler(logging.NullHandler())
#: This logger has no NullHandler, so that failures reach stderr even if logging is not configured.
worker_log: Final = logging.getLogger("chronosdb.worker")
