"""Consumers that pull events with requests, as HTTP clients and webhook senders do."""
