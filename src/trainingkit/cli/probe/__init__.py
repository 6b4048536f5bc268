"""The `probe` command, which measures hosts and links and writes cluster.toml."""
