"""Start a run's workers on one host or several, and supervise them until the run ends.

    start, script              what the commands do for a recipe and for a script, after parsing their options
    checks, extension          refuse bad input before any worker starts, and extend a pretraining run
    workload, script_workload  what a host trains: a recipe or a user's script
    console, console_tee       keep the command alive without its terminal, log its output, and detach it
    hosts/                     how the launchers of a run meet, and what they agree on
    workers/                   how one launcher starts, watches and restarts its workers
    sharing/                   which files cross between hosts, and how

What workers need to find and watch each other is in `cluster`.
"""
