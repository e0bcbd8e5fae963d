"""Task primitives that trio lacks, or that cost less than trio's."""
