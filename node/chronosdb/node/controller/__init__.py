"""The controller: failure detection, elections and reassignment, run by the Raft leader."""
