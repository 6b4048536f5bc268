"""Synchronization: when ranks exchange gradients or weights, and how strongly they are compressed.

Each line imports only from the lines below it.

    build, build_local     Build the synchronizer for a gradient codec or "auto", and for a codec of local steps.
    resume/, replay        Store a script's per-rank state; decode recorded messages outside a run.
    synchronizer           Passes each step to a mode, and switches between modes. Start reading here.
    driver/                Drives the modes from the hooks of a script's loop, as the trainer's step does by calls.
    modes/                 Synchronous, hidden and local steps.
    local_steps/           The sync rounds of the local mode.
    state                  The entries of a saved state.
    gradients/             The gradient buckets of the synchronous and the hidden mode, and plain DDP.
    contract, protocols    `Sync`, the interface for scripts, and the members that only the trainer uses.
    script/, transport     Detect and check the steps of a user's loop; set up process groups and codecs.
    footprint, alignment   Compute a synchronizer's memory; make the replicas equal at the start.
    loop_traits            The table of which modes a loop permits.
    auto/                  The compression levels, and the policies that choose one for each step.
    options, section       The builders' options, and the `[sync]` settings.
    codec_setting, every   A parsed codec setting, and its prefixes for hidden and local steps.
    format_candidates      The number formats among which `sync.adaptive` chooses, for dense codecs and for top-k.
    replica                The ranks that train one copy of the model, and the small messages between them.
    control, hooks         Small messages between ranks; module hooks that survive copying.
    parameters             Which parameters are trained, used and compressed.
    merge_rule             Whether the latest local steps are worth a dense message.
    batches                Which small tensors are concatenated, so that one operator serves all of them.
"""

from trainingkit.sync.section import SyncSection as SyncSection
