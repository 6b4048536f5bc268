"""Split each batch across ranks by speed, so that unequal machines finish a step at the same time.

`batch_split` estimates each rank's speed and computes the split, `split_policy` decides when to change it, and
`balancer` is the interface that the training loop uses. In a pipeline, `stages` moves blocks instead of samples.
"""
