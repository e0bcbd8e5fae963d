"""`chronos demo`: a real node, real records at their real spacing, kill -9 in the middle, and a check.

`sources` finds records that nobody here wrote, `timetable` compresses their times, `scenario` plays
them against a node in a process of its own (`node_process`) and keeps the `ledger`, `screen` shows it, `audit`
reads the logs afterwards, and `report` holds all of it against the promises.
"""

from chronosdb.node.commands.demo.command import demo

__all__ = ["demo"]
