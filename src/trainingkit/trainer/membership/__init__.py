"""Continue training in the same processes when workers leave or join (docs/decisions/0030-state-after-a-change.md).

    changes         runs the loop's operations, and recovers when a lost worker interrupts one
    session         opens the process groups of a new roster
    progress        the place in the loop from which an interrupted worker continues
    loaders         gives a loader this worker's new share of the data
    replica         a worker's training state while it has no runtime
    merge           gives all members the state of the most advanced one
    resize          adapts the run's length, the batch split and the sync state to the new members
    shortage        waits while there are fewer workers than the minimum
    backlog         the recent compressed messages, from which a worker that is behind catches up
    download        serves the state to a joining worker while training continues
    introduction    what a joining worker checks first
    notices         the events that describe a change
    stored          loads what a returning worker still has on its disk
    transfer        sends nested values with tensors from one rank to another

`cluster.membership` decides who the members are.
"""
