"""Gradient codecs, which compress a tensor into a message whose size is known in advance.

A spec such as `topk(density=0.05, chunk=4096)|int4` names which values are sent (the selection) and their number format
(the quantizer). The encoding of their indices (the packing) is chosen automatically.

The compression error is the residual. The caller keeps it and passes it to the next `encode` (error feedback). Specs
and sizes can be computed without torch. The kernels are in `trainingkit.kernels`.

    >>> import torch
    >>> codec, gradient = Codec("all|int4(block=64)"), torch.randn(1024)
    >>> message = torch.empty(codec.message_bytes(1024), dtype=torch.uint8)
    >>> residual, decoded = torch.empty(1024), torch.empty(1024)
    >>> finite = codec.encode(gradient, None, message, residual)
    >>> codec.decode(message, decoded)
    >>> message.numel(), torch.equal(decoded + residual, gradient)
    (544, True)
"""

from trainingkit.codec.codec import Codec
from trainingkit.codec.size import message_bytes
from trainingkit.codec.spec import Spec, parse

__all__ = ["Codec", "Spec", "message_bytes", "parse"]
