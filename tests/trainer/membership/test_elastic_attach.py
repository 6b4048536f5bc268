"""A user's script continues when a rank is killed, and another copy of it joins."""

import json
import signal
import sys
from pathlib import Path

import pytest
import torch

from support.elastic_models import SLOTS, slot_of
from support.elastic_runs import DEADLINE_S, check_replicas
from support.latest_steps import latest_steps
from support.ports import reserve_port
from trainingkit.core.records import read_records

SCRIPT = (sys.executable, str(Path(__file__).parents[2] / "support" / "elastic_script.py"))


def start(hosts, ranks, *words, strikes):
    """Start the script on one host per rank, with the faults that `strikes` lists by rank."""
    port = reserve_port()
    for rank in range(ranks):
        job = {"RANK": str(rank), "WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        hosts.start(rank, *words, command=SCRIPT, env=job | {"LOCAL_RANK": "0"}, strike=strikes.get(rank, ""))


@pytest.mark.long
def test_every_epoch_uses_each_sample_once_when_rank_0_is_killed(hosts):
    start(hosts, 3, "2", "0", strikes={0: "backward:5:SIGKILL"})
    hosts.finish(0, 1, 2)
    steps, weights = check_replicas([hosts.run(1), hosts.run(2)])
    assert steps == 4 + 6 + 12
    data = torch.randint(256, (48, 8), generator=torch.Generator().manual_seed(1))
    expected = torch.zeros(SLOTS)
    for epoch in range(2):
        for position, index in enumerate(torch.randperm(48, generator=torch.Generator().manual_seed(epoch))):
            expected[slot_of(data[index].numpy())] -= 0.1 / (6 if epoch == 0 and position < 24 else 4)
    torch.testing.assert_close(weights["seen"], expected, rtol=0, atol=1e-3)


@pytest.mark.long
def test_lr_schedule_follows_the_sample_count_after_losing_a_rank(hosts):
    start(hosts, 3, "2", "0", "16", strikes={2: "backward:5:SIGKILL"})
    hosts.finish(0, 0, 1)
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1)
    scheduler, planned = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, 16), []
    for _ in range(16):
        planned.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    samples = [*range(0, 24, 6), *range(24, 96, 4)]
    steps = latest_steps(read_records(hosts.run(0).metrics(0))[0])
    assert [step.lr for step in steps] == pytest.approx([planned[each // 6] for each in samples])


@pytest.mark.long
def test_joining_script_receives_registered_extra_state(hosts):
    start(hosts, 2, "9999", "0.05", strikes={})
    address = hosts.expect(0, r"TRAININGKIT_JOIN=(\S+)")[1]
    hosts.expect(0, "step 3 ")
    hosts.start(2, "9999", "0.05", command=SCRIPT, env={"TRAININGKIT_JOIN": address})
    hosts.expect(0, r"(?s)has joined.*(validation loss.*){2}")
    hosts.commands[2].signal(signal.SIGTERM)
    hosts.finish(75, 0, 1, 2)
    steps, _ = check_replicas([hosts.run(host) for host in range(3)])
    assert json.loads((hosts.run(2).root.parents[1] / "result.json").read_text()) == {"steps": steps, "averaged": steps}


@pytest.mark.long
def test_joining_script_with_other_data_fails_alone(hosts):
    start(hosts, 2, "9999", "0.05", strikes={})
    address = hosts.expect(0, r"TRAININGKIT_JOIN=(\S+)")[1]
    hosts.expect(0, "step 3 ")
    hosts.start(2, "9999", "0.05", command=SCRIPT, env={"TRAININGKIT_JOIN": address, "DATA_SEED": "2"})
    joiner = hosts.commands[2].wait(DEADLINE_S)
    assert joiner.code != 0 and "DataError" in joiner.stderr
    hosts.expect(0, r"(?s)has joined.*(validation loss.*){2}")
    hosts.commands[0].signal(signal.SIGTERM)
    hosts.finish(75, 0, 1)
    check_replicas([hosts.run(host) for host in range(2)])
