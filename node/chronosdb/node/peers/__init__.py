"""Authenticated connections and RPC between the nodes of a cluster."""
