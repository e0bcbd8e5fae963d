"""`chronos demo`: schedule events, kill the node midway and check the guarantees.

The records come from `workload`, or from a file through `sources`; `timetable` sets their due times.
`scenario` publishes them to a `node_process`, records results in the `ledger` and displays progress
on a `screen`. Afterwards `audit` reads the partition logs and `report` checks the guarantees.
"""

from chronosdb.node.commands.demo.command import demo

__all__ = ["demo"]
