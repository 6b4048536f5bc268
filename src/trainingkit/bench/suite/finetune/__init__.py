"""Time the bundled `finetune` recipe against TRL on one machine (docs/benchmarks/finetune.md).

`workload` prepares the batches, `run` launches and compares the contenders, and `trl_worker` is TRL's training script.
"""
