"""Lets `python -m chronosdb.node` run the `chronos-node` command."""

from __future__ import annotations

from chronosdb.node.main import main

main()
