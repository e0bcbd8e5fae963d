"""The event index: files beside the log from which any event is read at about its own size."""
