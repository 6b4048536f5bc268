"""The condition under which context parallelism can split a model's attention. The planner and the trainer share it."""

from __future__ import annotations


def can_split_context(heads: int, *, context: int, tensor: int = 1) -> bool:
    """Return whether every context rank can take the same number of a tensor-parallel rank's query heads.

    Any sequence length works. So does any number of key-value heads, because they are repeated where there are too few.
    """
    return context == 1 or heads % (context * tensor) == 0
