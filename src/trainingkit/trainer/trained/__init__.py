"""Use the model of a finished run: load and evaluate it, export and publish it, and generate text."""
