"""The write path: callers submit proposals, and the committer decides and writes them."""
