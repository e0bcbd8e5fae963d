"""Rolling upgrades: enforcing and raising the feature level."""
