"""Exchange algorithms, one per file. Each is a subclass of `exchange.registry.Round`."""
