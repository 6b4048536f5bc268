"""Start a run's workers on one host or several, and supervise them until the run ends."""
