"""Run a transformers model on a padded batch without computing the padding (docs/decisions/0036-packing.md).

The model still receives padded batches, and its head and loss see padded hidden states. In between, its stack of layers
runs on one packed row, or on groups of samples of similar length (`stack.py`). `layout.py` computes the indices,
`attention.py` keeps attention within each sample, and `check.py` selects the form that is exact for a model.
"""

from trainingkit.models.packing.check import PackingResult, remove_padding
from trainingkit.models.packing.stack import Form, is_token_batch

__all__ = ["Form", "PackingResult", "is_token_batch", "remove_padding"]
