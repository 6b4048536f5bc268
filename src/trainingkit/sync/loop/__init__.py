"""Protect the weights of a user's training loop while the ranks take local steps.

    guard        `LoopGuard`, through which every merge passes. Read this first.
    loan         Puts the shared weights into the model, and this rank's own weights back.
    latest       Adds the latest steps to the shared weights, for a script's evaluations and saves.
    writes       Detects what user code has written.
    passes       Tells evaluations from the passes that belong to training.
    traits       Lists what rules out local or hidden steps.
    agreement    The status that ranks exchange, and the collectives that make their replicas equal again.

Each way in finds its loop's steps differently, and states its terms in a `sync.loop_contract.LoopContract`.
"""
