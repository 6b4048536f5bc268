"""Files of `torch.save(model)` name `Format` by this path."""

from trainingkit.precision.matmuls import Format

__all__ = ["Format"]
