"""The per-process context of a run: its rank, process groups, device and run folder."""
