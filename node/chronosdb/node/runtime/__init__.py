"""Replaceable interfaces to the operating system, concurrency helpers and error mapping."""
