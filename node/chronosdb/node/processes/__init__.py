"""Multi-process mode: a supervisor runs workers, which form a cluster on one machine."""
