"""A store that has required logins remembers that, so that one forgotten setting does not open it.

The mark is in the metadata. It therefore reaches new nodes, and comes back with a backup.
"""

import logging
from typing import Final

import trio

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.raft import LOGINS_SETTING, ClusterView, FeatureLevel, PutClusterSettings
from chronosdb.wire.errors import ChronosError

logger = logging.getLogger(__name__)

_RETRY_S: Final = 1.0


def check_is_open(view: ClusterView) -> None:
    """Raise ConfigError if the store has required logins."""
    if LOGINS_SETTING in view.settings:
        problem = (
            "this store has required logins, and without them any client may read and change all of"
            " it; set admin_token_file, or accept that with --allow-anonymous (allow_anonymous = true)"
        )
        raise ConfigError([problem])


async def remember_logins(metadata: Metadata) -> None:
    """Mark the store, as soon as all its nodes can read the mark."""
    while LOGINS_SETTING not in (view := metadata.view).settings:
        if view.feature_level < FeatureLevel.V10:
            await metadata.changed.wait()
            continue
        try:
            await metadata.submit(PutClusterSettings({**view.settings, LOGINS_SETTING: 1}))
        except ChronosError as error:
            logger.debug("cannot note that logins are required, will retry: %s", error)
            await trio.sleep(_RETRY_S)
