"""Split each batch across ranks by speed, so that unequal machines finish a step at the same time.

`batch_split` fits each rank's step time and computes the split, `split_policy` decides when to change it, and
`balancer` is the interface that the training loop uses. Under `batch.global`, `dealer` decides and `deal` assigns the
samples. `history` and `known_speeds` supply the first speeds. With model parallelism, `replicas` treats each
replica as one rank, and `stages` also moves blocks between the stages of a pipeline.
"""
