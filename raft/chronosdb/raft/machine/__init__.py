"""The deterministic state machine that applies Raft commands to the cluster's metadata."""
