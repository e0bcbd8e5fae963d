"""Integrations with other frameworks, each installed by the extra of its name.

They use only the names that `chronosdb.client`, its `sync` and its `cli` export, and nothing else in
ChronosDB imports them.
"""

__all__: list[str] = []
