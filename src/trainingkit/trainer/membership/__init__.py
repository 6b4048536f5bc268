"""Continue training in the same processes when workers leave or join (docs/design/hosts.md).

    changes          runs the loop's operations, and decides when the members change
    elastic_worker   carries out a change on one worker: download, agree, rebuild and install
    regroup          opens the process groups of the new members, and gives them all the same state
    leaving          lets a host hand over its work and exit between two steps
    admission        forecasts whether a joining host would help, before it downloads anything
    spares           decides which workers would not help, and `standby` lets them wait outside the run
    warm_up          compiles a joining split replica's blocks before the members pause
    download         brings a joining worker up to date while training continues
    donor            sends the state and recent messages to that worker, from a background thread
    rounding         shrinks the last transfer to a worker that cannot replay messages
    siblings         keeps the ranks of one split replica consistent through a change
    replica          holds a worker's state while it has no runtime

`cluster.membership` decides who the members are, and `trainer/checkpoint/backlog.py` keeps the recent messages from
which a worker that is behind catches up.
"""
