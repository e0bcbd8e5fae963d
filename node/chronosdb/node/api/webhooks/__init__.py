"""Webhook definitions, their secrets, and the destinations that they may call."""
