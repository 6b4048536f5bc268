"""Start a run's workers on one host or several, and supervise them until the run ends.

    start                   what the commands do for a recipe, after parsing their options
    checks, extension       refuse bad input before any worker starts, and extend a pretraining run
    workload                what a host trains
    console, console_tee    keep the command alive without its terminal, log its output, and detach it
    json_files              the small files that other commands read
    hosts/                  how the launchers of a run meet, and what they agree on
    workers/                how one launcher starts, watches and restarts its workers
    sharing/                how files cross between hosts

What workers need to find and watch each other is in `cluster`. What only scripts need is in `integrations.scripts`.
"""
