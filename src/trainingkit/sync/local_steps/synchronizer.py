"""Files of `torch.save(model)` name `_clear_flag` by this path."""

from trainingkit.sync.hooks import clear_sync_flag as _clear_flag

__all__ = ["_clear_flag"]
