"""The write path: callers submit write requests (proposals), and one task commits them."""
