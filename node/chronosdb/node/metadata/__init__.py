"""The driver of this node's Raft replica, and the cluster's feature level."""
