"""Refuses requests that need a format which some node may be unable to read."""

from chronosdb.raft import OLDEST_LEVEL, ClusterView
from chronosdb.wire.errors import Conflict


def require_level(view: ClusterView, level: int, action: str) -> None:
    """Check that the cluster has been upgraded to feature level `level`.

    Raises:
        Conflict: the level is too low. The message names `action`, the refused operation.
    """
    if level > OLDEST_LEVEL and view.feature_level < level:
        raise Conflict(
            f"{action} needs feature level {level}, but the cluster is at level"
            f" {view.feature_level}: upgrade every node, then run `chronos cluster upgrade finalize`",
            details={"feature_level": int(level)},
        )
