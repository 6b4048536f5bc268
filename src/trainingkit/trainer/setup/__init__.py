"""Prepare a run before its first step: open the data, describe the job to the planner, and build the model."""
