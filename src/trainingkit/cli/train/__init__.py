"""The `train`, `join` and `resume` commands: their options, and what they print at the end."""
