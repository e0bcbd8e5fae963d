"""The background scrub: finds corruption before a delivery does, and repairs it."""
