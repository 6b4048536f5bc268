"""The sizes that the Numba kernels of `layers` and `int8_matmul` share with their callers, which load Numba lazily."""

LANES = 16
"""The fp32 elements of a vector."""
RANK_LANES = 8
"""The elements of a vector along LoRA's rank."""
QUERY_TILE = 24
"""The queries whose attention weights exist at once."""
INT8_BLOCK = 16
"""The inputs whose int8 products are summed before widening. Each output has two 16-bit sums."""
INT8_ENTRY_BYTES = LANES * (INT8_BLOCK + 4)
"""The size of a block of `LANES` outputs, with the initial values of its sums."""
CHUNK_ELEMENTS = 1 << 15
"""The elements that a thread takes at once. PyTorch does not split smaller tensors either."""


def chunk_rows(width: int) -> int:
    """Return the rows of `width` elements that a thread takes at once."""
    return max(1, CHUNK_ELEMENTS // max(1, width))
