"""Aliases that keep released module names working. `chronosdb.wire` searches this folder."""
