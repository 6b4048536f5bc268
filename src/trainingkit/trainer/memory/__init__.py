"""Estimate peak memory, fit steps into the device or `memory.budget`, and explain out-of-memory errors."""
