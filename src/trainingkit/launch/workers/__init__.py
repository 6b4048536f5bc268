"""How one launcher starts, watches and restarts its workers.

supervisor              start the workers of one launch, so that they find those of the other hosts
survivors, together     the two policies: after a loss, the other workers continue, or all of them end
restarts                choose the policy of a recipe, and restart its workers
stranded                find out whether every host has lost its replicas
losses, ending          decide what a lost worker means, and what follows once all have ended
pool, fork_server       start the worker processes, and forward signals to them
elastic                 replace single workers of a run that continues without them
program                 find what `python` would run for a command
worker_count            fit the workers to the GPUs
"""
