"""Instance ids, which tell a cluster from an earlier or later one of the same name.

A restore, a recovery or an accepted loss *forks* the history: offsets and positions that clients have
seen are assigned again, to other events. Each therefore begins a new instance.
"""

from dataclasses import replace
from typing import Final

from chronosdb.node.runtime.random_source import RandomSource
from chronosdb.raft import FORKED_SETTING, INSTANCE_SETTING, ClusterView

_BITS: Final = 52


def new_instance(random: RandomSource, *, is_forked: bool) -> dict[str, int]:
    """Return the cluster settings that name a new instance."""
    return {INSTANCE_SETTING: 1 + random.getrandbits(_BITS), FORKED_SETTING: int(is_forked)}


def forked(view: ClusterView) -> ClusterView:
    """Return the metadata without its instance id, so that the first node to start draws a new one.

    The id cannot be drawn here, because the nodes of a cluster are restored independently.
    """
    if not view.instance:
        return view
    settings = {**view.settings, FORKED_SETTING: 1}
    del settings[INSTANCE_SETTING]
    return replace(view, settings=settings)
