"""The `data build` command, which tokenizes text for training."""
