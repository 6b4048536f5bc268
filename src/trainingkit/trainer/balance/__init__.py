"""Split each batch across ranks by speed, so that unequal machines finish a step at the same time.

`dealer` decides which speeds to assume, from the timings that `balancer` exchanges and `batch_split` and `split_policy`
fit. Under `batch.global`, `deal` then assigns the samples by length. Otherwise `counted_batches` sets the batch sizes.
`history` and `known_speeds` supply the first speeds. With model parallelism, `replicas` treats each replica as one
rank, and `stages` also moves blocks between the stages of a pipeline.
"""
