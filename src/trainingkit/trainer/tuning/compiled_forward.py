"""Files of `torch.save(model)` name `CompiledForward` by this path."""

from trainingkit.trainer.tuning.compiling import CompiledForward

__all__ = ["CompiledForward"]
