"""Event loop, clock, randomness and socket primitives for the client."""
