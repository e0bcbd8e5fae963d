"""Topics, the partitions hosted on this node, and routing to partition leaders."""
