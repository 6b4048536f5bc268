"""Exchange algorithms, one per file."""
