"""Follow a training script that calls neither `commit` nor `abort`, and check its loop for mistakes.

The same code serves DDP and FSDP2 models, with exchanged gradients or local steps.

    steps          Detects taken and skipped steps, and which gradients were applied or discarded.
    loop_checks    Reports steps that exchange nothing, and adds unfrozen layers to the exchange.
    drift          Detects replicas whose weights drift apart.
"""
