"""`chronos demo`: schedule real log records, kill the node midway and check the guarantees.

`sources` finds the records and `timetable` compresses their timestamps. `scenario` publishes them
to a `node_process`, records results in the `ledger` and displays progress on a `screen`. Afterwards
`audit` reads the partition logs and `report` checks the guarantees.
"""

from chronosdb.node.commands.demo.command import demo

__all__ = ["demo"]
