"""Local steps, with a sync round every H steps."""
