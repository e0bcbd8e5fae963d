"""Operating system seams, task primitives and error mapping."""
