"""Synchronization: when ranks exchange gradients or weights, and how strongly they are compressed.

Each line imports only from the lines below it.

    build, replay          Build a synchronizer for a codec, and decode recorded messages outside a run.
    resume/                Checkpoints of a script: each rank's own state, and its conversion for other ranks.
    local_steps/           Local steps with a sync round every H steps, and the switch to and from them.
    gradients/             Gradient exchange at every step, compressed or plain.
    contract, protocols    `Sync`, the interface for scripts, and the members that only the trainer uses.
    script/, transport     Detect and check the steps of a user's loop; set up process groups and codecs.
    footprint, alignment   Compute a synchronizer's memory; make the replicas equal at the start.
    auto/                  The compression levels, and the policies that choose one for each step.
    section, every         The `[sync]` settings, and the codec strings for local steps.
    control, hooks         Small messages between ranks; module hooks that survive copying.
    parameters             Which parameters are trained, used and compressed.
"""

from trainingkit.sync.section import SyncSection as SyncSection
