"""Every registered contender trains on real ranks, and its failure does not affect the others."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist

from trainingkit.cluster.rendezvous import JoinedRanks
from trainingkit_lab.bench.contenders import CONTENDERS
from trainingkit_lab.bench.paired import ContenderFailed
from trainingkit_lab.bench.rank import Rank, RankSettings, Replica

SPEC = RankSettings(hosts=2, scale="tiny", codec="all|int8", timeout_s=20.0, eval_every=2)
STEPS = 4


def make_rank(context, spec=SPEC) -> Rank:
    torch.set_num_threads(1)
    return Rank(spec, JoinedRanks(context.group, context.store, context.rank), "fp32")


def parameter_sums(entrant: Replica) -> list[float]:
    return [float(p.double().sum()) for p in entrant.model.parameters()]


def train_contenders(context, names):
    """Return each contender's last trial time and bytes, parameter sums, losses, and whether it communicates."""
    rank = make_rank(context)
    found = {}
    for name in names:
        entrant = rank.build_replica(name)
        turns = []
        for _ in range(STEPS // 2):
            turns.append(rank.time_trial(entrant, 2))
            rank.evaluate_if_due(entrant)
        entrant.contender.close()
        last = turns[-1]
        found[name] = (
            last.seconds,
            last.reported_bytes,
            parameter_sums(entrant),
            entrant.losses,
            entrant.contender.communicates,
        )
    return found


def test_every_contender_trains_and_synchronizes_as_declared(pool):
    names = [*CONTENDERS.names(), "none again"]
    one, other = pool.run(train_contenders, 2, names, deadline_s=60)
    for name in names:
        seconds, said, weights, losses, agrees = one[name]
        assert seconds > 0
        assert seconds == other[name][0], "all ranks know the same seconds"
        assert (weights == other[name][2]) is agrees, name
        assert (said > 0) is agrees, name
        assert [step for step, _ in losses] == ([2.0, 4.0] if agrees else []), name
        assert losses == other[name][3]
    assert one["none"][2] == one["none again"][2], "a twin starts from the same seed and sees the same batches"
    plain = one["plain"][1]
    assert one["bf16"][1] == plain / 2
    assert one["powersgd-2"][1] < one["powersgd-4"][1] < plain / 2
    exact, rounded = (torch.tensor(one[name][2]) for name in ("plain", "bf16"))
    torch.testing.assert_close(exact, rounded, rtol=0.05, atol=0.2)
    assert one["plain"][3][-1][1] == pytest.approx(one["bf16"][3][-1][1], abs=0.01)


def fail_on_one_rank(context):
    rank = make_rank(context)
    entrant = rank.build_replica("plain")
    sound = rank.build_replica("bf16")
    if context.rank == 1:

        def raise_link_error():
            raise RuntimeError("the cable is cut\nand more")

        object.__setattr__(entrant.contender, "finish", raise_link_error)
    with pytest.raises(ContenderFailed) as caught:
        rank.time_trial(entrant, 1)
    rank.time_trial(sound, 1)
    dist.barrier()
    return str(caught.value)


def test_failure_on_one_rank_is_reported_to_all_and_other_contenders_continue(pool):
    assert pool.run(fail_on_one_rank, 2, deadline_s=60) == ["rank 1: the cable is cut"] * 2
