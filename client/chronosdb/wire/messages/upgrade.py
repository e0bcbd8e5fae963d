"""Rolling upgrades: reading and raising the feature level."""

from msgspec import Struct

from chronosdb.wire.messages.base import AdminRequest, Answer, Count


class NodeLevel(Struct, frozen=True, array_like=True):
    """A node's highest supported feature level, and whether the responder is connected to it."""

    name: str
    #: The highest feature level it supported when it last connected; None if it has not yet.
    level: Count | None
    connected: bool


class UpgradeStatus(Struct, frozen=True, array_like=True):
    """The progress of an upgrade. It is finalized when `feature_level` equals `supported_level`."""

    feature_level: Count
    #: The highest level that the responding node supports.
    supported_level: Count
    nodes: list[NodeLevel]
    #: Reasons why the upgrade cannot be finalized now.
    blockers: list[str]
    #: The responding node's `finalize_upgrade_after`; 0: only an operator finalizes.
    finalize_after_ms: Count

    @property
    def newest_level(self) -> int:
        """The highest level that any node supports. The responding node may be an older one."""
        return max([self.supported_level, *(node.level or 0 for node in self.nodes)])


class UpgradeReply(Answer, frozen=True, array_like=True, tag=112):
    """The response to `DescribeUpgrade` and `FinalizeUpgrade`."""

    status: UpgradeStatus


class DescribeUpgrade(AdminRequest[UpgradeReply], frozen=True, array_like=True, tag=110):
    """Ask for the upgrade status."""


class FinalizeUpgrade(AdminRequest[UpgradeReply], frozen=True, array_like=True, tag=111):
    """Raise the cluster's feature level. Fails while any node is not upgraded or unreachable."""
