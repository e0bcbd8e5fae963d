"""The front end that delivers the events of groups to HTTP endpoints."""
