"""Prepare a run before its first step: open the data, plan the parallel layout, and build the model."""
