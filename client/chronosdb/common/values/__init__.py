"""Python values as JSON and back: `json=`, the payloads of handlers, and the values of tasks."""
