"""A partition's log, its derived state, and the tasks that write, fire and deliver events."""
