"""Node settings: their declaration, sources and validation."""
