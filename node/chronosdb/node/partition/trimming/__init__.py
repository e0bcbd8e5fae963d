"""Deleting a log's oldest segments after rewriting their live state at its end."""
