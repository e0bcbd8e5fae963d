"""Consumer groups: membership, partition assignment and administration."""
