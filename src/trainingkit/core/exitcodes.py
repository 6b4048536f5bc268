"""Exit codes of the command line."""

DONE = 0
"""The work was finished."""
FAILED = 1
"""Training failed: a rank raised, was killed, or lost a peer."""
BAD_INPUT = 2
"""Nothing was started: a setting, a file or an argument cannot be used."""
PREEMPTED = 75
"""Saved and stopped on a signal or `trainingkit stop`, or left a run that continues. Equals EX_TEMPFAIL."""
INTERRUPTED = 130
"""A second Ctrl-C: stopped at once, nothing saved."""
CLOSED_PIPE = 141
"""The reader of the output closed the pipe. Shells report SIGPIPE with the same code."""
