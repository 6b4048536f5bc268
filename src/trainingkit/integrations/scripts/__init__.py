"""The launcher's side of other people's scripts: what `train SCRIPT`, `launch` and their joining hosts do.

    start, joining   start a script as an open run or on one host, and join any run that trains a script
    workload, offer  a script as a `Workload`, and what its first host offers
    jobs/            `launch --hosts`, whose ranks get torchrun's variables
    workers/         run one rank of a script
    sharing/         which of a script's files cross between hosts, and how

The core knows a script only as a `Workload`, and as the `ScriptSupport` of a joining host.
"""
