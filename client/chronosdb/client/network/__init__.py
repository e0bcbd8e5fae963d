"""Connections, request routing and retries.

`Cluster` is the entry point: it routes requests and retries them until their deadline.
`LeaderCache` and `MetadataRefresher` track leaders, and `ConnectionPool` owns the connections.
"""
