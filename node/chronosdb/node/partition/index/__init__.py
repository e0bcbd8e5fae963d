"""The event index: files beside the log for reading one event without its whole log record."""
