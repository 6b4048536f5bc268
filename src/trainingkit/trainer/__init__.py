"""The training loop, driven by a recipe (`Trainer`) or by a user's script (`Kit`).

Each part imports only from the rows below its own, which `make lint` checks:

    worker, tune_worker   the processes that the launcher starts
    trainer, trained      training from a recipe; evaluation, export and chat after training
    kit, layout           the loop's public interface; the automatic choice of a parallel layout
    membership            continuing when workers leave or join
    loop                  the step, its guards, and the runtime that they run on
    checkpoint, memory    snapshots, the journal and rollback; memory prediction and `memory.budget`
    callbacks, setup      observers of a run; the data, the model and its parallel layout
    state, tuning         what lasts for the whole run; run-wide choices by timing
    balance               batch sizes and pipeline stages by speed
    session, evaluate     this rank's process groups, device and run folder; validation metrics
    loss, batch, ...      functions of a single batch, and others that need no run
"""
