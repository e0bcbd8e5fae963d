"""`chronos worker`: run an application's handlers until a signal stops them."""

from chronosdb.client.cli.worker.command import worker

__all__ = ["worker"]
