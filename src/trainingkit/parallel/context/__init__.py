"""Context parallelism: the ranks that share a batch each compute a slice of its tokens (docs/design/models.md).

Inside attention, they exchange their slices of all heads for all tokens of some heads (Jacobs et al., "DeepSpeed
Ulysses", 2023). Every other layer works on one token at a time, so the model's own code runs unchanged on a slice.

`check.py` finds out whether that holds for a model, and `split.py` wraps the model. `attention.py` has the exchange.
"""

from trainingkit.parallel.context.attention import MeshRanks
from trainingkit.parallel.context.check import check_context_split
from trainingkit.parallel.context.split import ContextPlan, split_context

__all__ = ["ContextPlan", "MeshRanks", "check_context_split", "split_context"]
