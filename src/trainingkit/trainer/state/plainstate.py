"""Merged into the JSON encoding of state."""
