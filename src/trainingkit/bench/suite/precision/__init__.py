"""Measure the loss, memory use and speed of mixed-precision training."""
