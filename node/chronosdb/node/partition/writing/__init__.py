"""The write path: callers submit proposals, and the commit loop commits them in turns."""
