"""Files of `torch.save(model)` name `CheckpointedBlock` by this path."""

from trainingkit.parallel.activation_checkpointing import CheckpointedBlock

__all__ = ["CheckpointedBlock"]
