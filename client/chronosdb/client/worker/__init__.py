"""The worker runtime, which runs registered functions for delivered events."""
