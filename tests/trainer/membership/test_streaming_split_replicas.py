"""Split replicas that stream survive the loss of a rank, stream with its replacement, and end with equal weights."""

from __future__ import annotations

import os
from collections import defaultdict

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.utils import parameters_to_vector

from parallel import combinations
from parallel.mesh_runs import model_of
from parallel.replica_runs import train_plainly
from support.elastic_runs import records_of
from support.split_runs import SAMPLES, SETTINGS, STEPS, SplitRun
from trainingkit.core.records import EventRecord
from trainingkit.recovery import newest_good
from trainingkit.sync.auto import link_probe, measurement
from trainingkit.sync.auto.forecast import Link

SLOW_LINK = Link(5e3)
SHARED_WEIGHTS = "/sync/agreed/parameters/"


def model_behind_slow_link():
    """Build the model, and make this worker measure a slow link to the hosts in other folders."""
    link_probe.host_key = os.getcwd
    link_probe._measure_link = lambda *_: SLOW_LINK
    measurement.fit_link = lambda *_: SLOW_LINK
    return combinations.tied()


def read_shared_weights(run: SplitRun, host: int) -> dict[tuple[int, str], torch.Tensor]:
    """Return the shared weights that each rank of a host has saved, by rank and name."""
    snapshot, _ = newest_good(run.hosts.run(host).snapshots)
    assert snapshot is not None and snapshot.step == STEPS
    weights = {}
    for path in snapshot.path.glob("rank-*.safetensors"):
        for key, tensor in load_file(path).items():
            rank, separator, name = key.partition(SHARED_WEIGHTS)
            if separator:
                weights[int(rank.removeprefix("rank-")), name] = tensor
    return weights


def measure_update_error(run: SplitRun, host: int) -> float:
    """Return the distance of the whole model from plain PyTorch's, relative to the distance from its start."""
    saved = model_of(run.hosts.run(host).root)
    plain = train_plainly(SAMPLES, STEPS, lr=SETTINGS["optimizer.lr"])
    actual = torch.cat([saved[f"model/{name}"].flatten() for name, _ in plain.named_parameters()])
    expected = parameters_to_vector(plain.parameters()).detach()
    start = parameters_to_vector(combinations.tied().parameters()).detach()
    return float((actual - expected).norm() / (expected - start).norm())


@pytest.mark.long
@pytest.mark.parametrize(
    ("axis", "codec", "victim", "failpoint"),
    [
        ("shard", "auto", 1, "step.applied"),
        ("pipeline", "stream(3, tau=2)|all|int8", 0, "step.applied"),
        ("tensor", "stream(3, tau=2, keep=0.5)|topk(0.5)|int4", 1, "step.begin"),
        ("pipeline", "auto", 0, "step.begin"),
    ],
)
def test_streaming_replica_is_replaced_after_a_rank_dies(hosts, axis, codec, victim, failpoint):
    settings = {f"parallel.{axis}": 2, "sync.codec": codec, "model.ref": f"{__file__}:model_behind_slow_link"}
    run = SplitRun(hosts, settings)
    survivor = 1 - victim
    run.start()
    for _ in range(3):  # "auto" streams from its second step on.
        run.wait_for_steps(victim, ranks=4)
    run.points[victim].arm(failpoint)
    run.strike(victim, failpoint)
    hosts.expect(survivor, "has joined")
    run.wait_for_steps(victim, ranks=4)
    run.hurry()
    hosts.finish(0, 0, 1, allows_idle=True)

    assert run.world_sizes(survivor) == [2, 4]
    assert run.repeated_steps(survivor) <= 1
    if codec == "auto":
        events = records_of(hosts.run(survivor), EventRecord)
        assert any(event.attempt == 1 and "Local steps with stream" in event.text for event in events)

    # Only a run that ends in local steps saves these tensors.
    by_rank = read_shared_weights(run, 0) | read_shared_weights(run, 1)
    assert {rank for rank, _ in by_rank} == {0, 1, 2, 3}
    copies = defaultdict(list)
    for (rank, name), tensor in by_rank.items():
        is_whole = axis == "pipeline" or (axis == "tensor" and "norm" in name)
        copies[name, None if is_whole else rank % 2].append(tensor)
    for key, (first, *others) in copies.items():
        assert others and all(torch.equal(first, other) for other in others), key
    # These lossy codecs give 0.1 to 0.3. A model that had stood still since the failure would be close to 1.
    assert measure_update_error(run, survivor) < 0.5
