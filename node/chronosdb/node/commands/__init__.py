"""The `chronos` commands that need the node package: `backup`, `demo` and `log`."""
