"""How one launcher starts, watches and restarts its workers.

supervisor, policy      launch the workers, and decide with whom they train and whether they restart
ending                  decide what follows once they have ended: the action, the exit code and the message
pool, fork_server       start the worker processes, and forward signals to them
elastic                 replace single workers of a run that continues without them
program                 find what `python` would run for a command
worker_count            fit the workers to the GPUs
"""
