"""Gradient exchange at every step."""
