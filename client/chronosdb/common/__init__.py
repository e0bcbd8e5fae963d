"""Code that the client and the node share, but that is not part of the protocol.

It checks arguments, encodes payloads, reads cron dialects, runs bulk changes and builds TLS contexts.
The package is internal: applications import `chronosdb.client`.
"""
