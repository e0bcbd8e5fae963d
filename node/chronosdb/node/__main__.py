"""Lets `python -m chronosdb.node` run the `chronos-node` command."""

from chronosdb.node.main import main

main()
