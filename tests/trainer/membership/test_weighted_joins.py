"""Weighted sources keep their shares and their order when hosts leave and join, and after a resume."""

import shutil
import signal

import numpy as np
import pytest
import torch

from support.elastic_runs import LR, check_replicas, expected_seen, final_weights, settings
from trainingkit.config.recipe import load_run_recipe
from trainingkit.data.mixture import sample_order
from trainingkit.data.text.tokenizer import load_tokenizer

BATCH = 400
SHARES = {"abcdefgh": 0.7, "ABCDEFGH": 0.2, "01234567": 0.1}
"""Each source has its own letters."""


def text_of(letters, n_bytes):
    lines = np.frombuffer(letters.encode(), np.uint8)[np.random.default_rng(0).integers(8, size=(n_bytes // 64, 64))]
    lines[:, -1] = ord("\n")
    return lines.tobytes()


@pytest.mark.long
def test_shares_hold_across_a_join_and_a_resume(hosts, bucket, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    web, code, books = SHARES
    (tmp_path / "books.txt").write_bytes(text_of(books, 9000))  # It has several epochs.
    paths = [bucket.put("web.txt", text_of(web, 8_500_000)), bucket.put("code.txt", text_of(code, 200_000))]
    weighted = [
        f"{share}:{path}" for share, path in zip(SHARES.values(), [*paths, tmp_path / "books.txt"], strict=True)
    ]
    data = ("data.kind=corpus", f"data.path={weighted}", "data.seq_len=16", "data.vocab_size=257")
    endless = ("run.steps=100000", "model.args.pause_s=0.1", f"batch.global={BATCH}", "balance=auto", "eval.every=20")
    hosts.train("1:2", *data, "data.validation_share=0.02", *endless, strikes={1: "update:4:SIGKILL"})
    hosts.expect(0, "has exited")
    hosts.finish(1, 1)
    shutil.rmtree(hosts.run(1).root)
    hosts.join(1, via=0)
    hosts.expect(1, r"(?s)has joined\. (?!.*has joined).*(\nstep \d+/.*){3}")
    hosts.commands[0].signal(signal.SIGTERM)
    hosts.finish(75, 0, 1)
    stopped, _ = check_replicas([hosts.run(0), hosts.run(1)])
    hosts.start(0, "resume", "runs/job", *settings(f"run.steps={stopped + 20}"))
    hosts.finish(0, 0)

    steps, weights = final_weights(hosts.run(0))
    section = load_run_recipe(hosts.run(0)).data_section()
    source = section.open().train
    assert source.is_streamed == [True, False, False] and steps * BATCH > 10_000
    order = sample_order(source, 0).expecting(100000 * BATCH, 0)
    rows = np.stack([source.sample(int(i))["input_ids"] for i in order.indices(0, steps * BATCH)])
    # The model has counted the samples that it was trained on.
    expected = expected_seen(torch.from_numpy(rows).split(BATCH))
    torch.testing.assert_close(weights["seen"], expected, rtol=0, atol=LR / BATCH / 8)
    vocabulary = load_tokenizer(section.tokenizer_path()).get_vocab()
    for letters, share in SHARES.items():
        counts = np.cumsum(np.isin(rows, [vocabulary[letter] for letter in letters]).any(1))
        assert np.abs(counts[10_000:] - counts[:-10_000] - 10_000 * share).max() <= 0.01 * 10_000 * share
