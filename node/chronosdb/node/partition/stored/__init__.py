"""Record formats of the partition log, and reading events from those records."""
