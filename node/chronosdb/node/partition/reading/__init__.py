"""Reading events without blocking the event loop: fetches, read-ahead and prefetch."""
