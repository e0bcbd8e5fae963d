"""The listener for the native protocol (docs/protocol.md)."""
