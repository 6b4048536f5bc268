"""Triton codec kernels. Each program encodes one tile or row in a single pass over the input and residual.

The package itself does not import Triton, but its modules do. `trainingkit.kernels.reference` documents the arithmetic
and its proofs.
"""
