"""Rehearse a large job on one machine: start, step, save, preemption and resume (docs/design/rehearsal.md).

The first and the last rank run `trainingkit train datacentre --resume` unchanged, each in a process of its own.

    job          The model, the layout and the recipe's settings.
    stage        Forks the ranks, and returns their counts.
    rank         Leads one rank through the phases.
    meter        Counts what a rank does in each phase.
    operators    Replaces the model's arithmetic by shape inference on meta tensors.
    peers        Answers for the ranks in between, in the store and in collectives.
    peer_shards  Derives which shards those ranks hold.
    peer_files   Writes those ranks' files.
    sparse_files Keeps hollow tensors off the disk.
    bucket_requests Counts the job's requests to a bucket.
    summary      The rows and checks of `bench scale`.
"""
