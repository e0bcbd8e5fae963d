"""The deterministic state machine that turns commands into results and immutable views."""
