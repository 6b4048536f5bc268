"""Files of `torch.save(model)` name `ChunkedHead` by this path."""

from trainingkit.models.chunked_loss import ChunkedHead

__all__ = ["ChunkedHead"]
