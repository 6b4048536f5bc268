"""With `batch.global`, two kills, a leave and two joins change only how long a run takes."""

import re
from collections import defaultdict

import pytest
import torch

from support.elastic_runs import changes, check_replicas, final_weights, records_of, settings
from trainingkit.core.records import EvalRecord, StepRecord

STEPS = 60
TRAINING = (
    f"run.steps={STEPS}",
    "batch.global=12",
    "balance=auto",
    'optimizer={kind = "adamw", lr = 0.01}',
    'schedule={kind = "cosine", warmup_steps = 5}',
    "step.clip_norm=1.0",
    "eval.every=10",
    "eval.samples=64",
    "snapshot.every=16",
)


def train_disturbed(hosts, *overrides):
    """Train while three hosts leave and two join. Return all five run folders, of which the last two finish."""
    strikes = {2: "backward:6:SIGKILL", 1: "forward:17:SIGKILL", 0: "update:33:SIGTERM"}
    hosts.train("2:3", *TRAINING, "membership.on_signal=leave", *overrides, strikes=strikes)
    hosts.finish(1, 2, 1)
    hosts.join(3, via=0)
    hosts.finish(75, 0)
    hosts.join(4, via=3)
    hosts.finish(0, 3, 4)
    runs = [hosts.run(host) for host in range(5)]
    events = {each.attempt: each.event for each in changes(runs[3], "leave", "join")}
    assert list(events.values()) == ["leave", "leave", "join", "leave", "join"]
    assert check_replicas(runs[3:])[0] == STEPS
    return runs


def train_undisturbed(hosts, host, *overrides):
    hosts.start(host, "train", "job.toml", "--workers", "3", *settings(*TRAINING, *overrides))
    hosts.finish(0, host)
    return hosts.run(host)


def printed_losses(hosts, numbers):
    """Return each step's mean losses over all ranks, as these hosts have shown them."""
    losses = defaultdict(list)
    for step, loss in re.findall(r"step +(\d+)/\d+ +loss (\S+)", "".join(hosts.commands[n].stdout() for n in numbers)):
        losses[int(step)].append(float(loss))
    return losses


def validation_losses(*runs):
    return dict(sorted((each.step, each.metrics["loss"]) for run in runs for each in records_of(run, EvalRecord)))


@pytest.mark.slow
def test_membership_changes_preserve_uncompressed_losses_up_to_rounding(hosts):
    runs, reference = train_disturbed(hosts), train_undisturbed(hosts, 5)
    found, expected = printed_losses(hosts, range(5)), printed_losses(hosts, [5])
    assert sorted(found) == sorted(expected) == list(range(1, STEPS + 1))
    # A rank that a kill interrupts after its update shows only its own loss.
    worst = max(min(abs(loss - expected[step][0]) for loss in found[step]) for step in found)
    pairs = zip(validation_losses(*runs).values(), validation_losses(reference).values(), strict=True)
    print(f"Largest differences: {worst:.2g} in printed losses, {max(abs(a - b) for a, b in pairs):.2g} in validation")
    assert worst < 2e-4
    rates = [
        {(each.step, each.lr) for run in some for each in records_of(run, StepRecord)} for some in (runs, [reference])
    ]
    assert rates[0] == rates[1]
    assert validation_losses(*runs) == pytest.approx(validation_losses(reference), abs=1e-4)
    torch.testing.assert_close(final_weights(runs[4])[1], final_weights(reference)[1], rtol=0, atol=1e-3)


@pytest.mark.slow
def test_membership_changes_keep_the_compressed_final_loss_within_seed_variation(hosts):
    codec = "sync.codec=lowrank(8)|int4"
    found = validation_losses(train_disturbed(hosts, codec)[4])
    seeds = [validation_losses(train_undisturbed(hosts, 5 + n, codec, f"run.seed={n}"))[STEPS] for n in range(3)]
    print(f"Final loss: {found[STEPS]:.4f}; undisturbed, with seeds 0 to 2: {', '.join(f'{x:.4f}' for x in seeds)}")
    assert abs(found[STEPS] - seeds[0]) < max(seeds) - min(seeds)
