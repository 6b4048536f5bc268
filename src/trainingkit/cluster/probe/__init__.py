"""Measure hosts and links: `compute`, `collectives` and `tcp` take the measurements, and `inventory` combines them."""
