"""How one launcher starts, watches and restarts its workers.

supervisor, policy      launch the workers, and decide with whom they train and whether they restart
ending                  decide what follows once they have ended: the action, the exit code and the message
pool, fork_server       start the worker processes, and forward signals to them
elastic                 replace single workers of a run that continues without them
job, job_monitor        run and watch one host's part of `launch --hosts`
job_reports             what workers and their launcher tell each other
script_worker, program  run one rank of a script
hand_over               follow a command to its trainer, which `child_commands` finds
descendants             find process groups in the children that are not followed
saves                   recognize a save in progress
worker_count            fit the workers to the GPUs
"""
