"""Addresses, sockets and their byte streams."""
