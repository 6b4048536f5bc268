"""Invited hosts with several workers each train like hosts with one worker and the same batches."""

import contextlib

import pytest
import torch

from support.elastic_runs import INT4, Hosts, final_weights, global_batches, plain_training, settings
from support.latest_steps import latest_steps
from support.open_runs import INVITATION
from trainingkit.core.records import read_records

pytestmark = pytest.mark.slow
STEPS = 16


def train(folder, workers, *overrides, stops=(STEPS,)):
    """Train up to each of `stops` in turn, and return the first host's run folder."""
    with contextlib.ExitStack() as stack:
        hosts = Hosts(folder, stack)
        for steps in stops:
            words = settings(f"run.steps={steps}", f"batch.size={12 // sum(map(int, workers))}", *overrides)
            route = "--hosts", "2", "--invite", "--listen", "127.0.0.1:0"
            hosts.start(0, "train", "job.toml", "--resume", "--workers", workers[0], *words, *route)
            hosts.start(1, "join", hosts.expect(0, INVITATION)[1], "--allow-code", "--workers", workers[1])
            hosts.finish(0, 0, 1)
        return hosts.run(0)


@pytest.mark.parametrize(("workers", "codec"), [("21", "none"), ("22", "none"), ("21", "every(1)|none")])
def test_uncompressed_run_has_the_weights_of_one_process(tmp_path, workers, codec):
    run = train(tmp_path, workers, f"sync.codec={codec}")
    expected = plain_training(global_batches(run, [6] * STEPS))
    torch.testing.assert_close(final_weights(run)[1], dict(expected))


def test_journal_keeps_a_message_per_worker_and_says_so(tmp_path):
    run = train(tmp_path, "21", f"sync.codec={INT4}", "journal.steps=squeezed")
    assert "each worker of this host sends its own message" in (run.root / "logs/rank-0.log").read_text()
    assert any(run.journal.iterdir())


def test_two_pairs_stream_and_resume_like_two_workers(tmp_path):
    overrides = "sync.codec=stream(4, tau=3)|none", "optimizer.momentum=0.9", "step.clip_norm=0.3"
    pairs, singles = (train(tmp_path / workers, workers, *overrides, stops=(9, STEPS)) for workers in ("22", "11"))
    torch.testing.assert_close(final_weights(pairs), final_weights(singles))


def test_streaming_hosts_agree_on_their_shares_across_a_resume(tmp_path):
    overrides = "sync.codec=stream(4, tau=3)|none", "batch.global=16", "balance=auto"
    train(tmp_path, "21", *overrides, stops=(8, STEPS))
    files = [tmp_path / f"h{rank // 2}/runs/job/metrics/rank-{rank}.jsonl" for rank in range(3)]
    tokens = torch.tensor([[step.tokens for step in latest_steps(read_records(file)[0])] for file in files])
    samples = 16 * tokens / tokens[:, 0].sum()
    assert samples.sum(dim=0).tolist() == [16] * STEPS
    assert samples[:, :3].T.tolist() == [[6, 6, 4], [5, 5, 6], [5, 5, 6]]  # No speed has been measured yet.
