"""One process's place in a run: its rank, process groups, device and run folder."""
