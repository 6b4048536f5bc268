"""`send_value` delivers JSON values and tensors in as few collectives as its receivers allow."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist

from trainingkit.trainer.membership.regroup import send_value

WITH_TENSORS = {"step": 3, "weights": [torch.arange(6.0).view(2, 3), torch.empty(0), torch.tensor(True)]}
WITHOUT_TENSORS = {"step": 3}


def send_and_count_broadcasts(context, value, receivers):
    with mock.patch.object(dist, "broadcast", wraps=dist.broadcast) as broadcast:
        received = send_value(value if context.rank == 1 else None, context.group, source=1, receivers=receivers)
    return received, broadcast.call_count


@pytest.mark.parametrize("receivers", [None, [0, 2], [0, 1, 2]])
@pytest.mark.parametrize(("value", "expected_broadcasts"), [(WITHOUT_TENSORS, 1), (WITH_TENSORS, 2)])
def test_a_value_for_all_ranks_takes_one_broadcast_and_its_tensors_another(pool, receivers, value, expected_broadcasts):
    for received, broadcasts in pool.run(send_and_count_broadcasts, 3, value, receivers):
        torch.testing.assert_close(received, value, rtol=0, atol=0)
        assert broadcasts == expected_broadcasts


@pytest.mark.parametrize("value", [WITHOUT_TENSORS, WITH_TENSORS])
def test_a_rank_that_is_not_a_receiver_gets_nothing(pool, value):
    (bystander, _), _, (received, _) = pool.run(send_and_count_broadcasts, 3, value, [2])
    assert bystander is None
    torch.testing.assert_close(received, value, rtol=0, atol=0)
