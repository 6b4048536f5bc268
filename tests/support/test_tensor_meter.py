"""A measured peak does not depend on earlier measurements."""

import torch

from support.tensor_meter import allocator_peak


def test_freeing_older_memory_does_not_lower_the_peak() -> None:
    older = []
    assert allocator_peak(lambda: older.append(torch.empty(1000))) == 4000

    def free_old_and_allocate() -> None:
        older.clear()
        for _ in range(3):
            torch.empty(500)

    assert allocator_peak(free_old_and_allocate) == 2000
