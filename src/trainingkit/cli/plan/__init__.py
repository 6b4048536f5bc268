"""The commands `plan`, which ranks a model's parallel layouts on a cluster, and `plan score`."""
