"""`embeddings` sends embeddings and the output head through the codec, in scripts, snapshots and the journal."""

import contextlib
import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from support.small_runs import config, digest, events, open_rank
from trainingkit.sync.build import unused_codec_notice
from trainingkit.trainer.kit import Kit

INT4 = "all|int4(block=64)"
VOCABULARY, WIDTH, USED_TOKENS = 1001, 100, 50
BITS = 4 + 16 / 64


def language_model(vocabulary=VOCABULARY):
    torch.manual_seed(0)
    layers = nn.Linear(WIDTH, WIDTH, bias=False), nn.Linear(WIDTH, vocabulary, bias=False)
    return nn.Sequential(nn.Embedding(vocabulary, WIDTH), *layers)


def tokens(seed):
    return torch.randint(USED_TOKENS, (16,), generator=torch.Generator().manual_seed(seed))


def next_token_loss(model, ids):
    return nn.functional.cross_entropy(model(ids), ids + 1)


def bits_per_parameter(context, codec, embeddings):
    """Train with `compress`, and return the bits sent per parameter and step over the last two steps."""
    model, shards = language_model(), context.world_size // 2
    if shards > 1:
        fully_shard(model, mesh=init_device_mesh("cpu", (2, shards), mesh_dim_names=("replicate", "shard"))["shard"])
    else:
        model = DistributedDataParallel(model)
    optimizer, sent = torch.optim.SGD(model.parameters(), lr=0.1), []
    with contextlib.closing(tk.compress(model, codec, optimizer=optimizer, embeddings=embeddings)) as sync:
        for step in range(6):
            optimizer.zero_grad()
            next_token_loss(model, tokens(10 * step + context.rank)).backward()
            optimizer.step()
            sent.append(sync.stats()["sent_bytes"])
    return 8 * (sent[5] - sent[3]) / 2 * shards / sum(parameter.numel() for parameter in model.parameters())


@pytest.mark.parametrize(("codec", "ranks", "period"), [(INT4, 2, 1), (INT4, 4, 1), (f"every(2)|{INT4}", 2, 2)])
def test_embedding_compression_reduces_traffic_to_the_codec_bit_rate(pool, codec, ranks, period):
    assert pool.run(bits_per_parameter, ranks, codec, True) == pytest.approx([BITS / period] * ranks, rel=0.02)
    assert min(pool.run(bits_per_parameter, ranks, codec, False)) > 15 / period


def check_error_feedback(context):
    model, plain = DistributedDataParallel(language_model()), language_model()
    received = {name: 0.0 for name, _ in plain.named_parameters()}
    with contextlib.closing(tk.compress(model, INT4, embeddings=True)) as sync:
        for step in range(6):
            model.zero_grad()
            next_token_loss(model, tokens(10 * step + context.rank)).backward()
            sync.commit()
            for rank in range(2):
                (next_token_loss(plain, tokens(10 * step + rank)) / 2).backward()
            for name, parameter in model.module.named_parameters():
                received[name] = received[name] + parameter.grad
        residuals = sync.state_dict()["own"]
    # Adam would turn any noise in the row of an unused token into a full-sized update.
    assert not received["0.weight"][USED_TOKENS:].any()
    for name, parameter in plain.named_parameters():
        dist.all_reduce(residuals[name])
        assert residuals[name].any()
        torch.testing.assert_close(received[name] + residuals[name].view_as(parameter) / 2, parameter.grad)


def test_error_feedback_conserves_gradients_and_unused_rows_stay_zero(pool):
    pool.run(check_error_feedback, 2)


def train(context, folder, embeddings, steps):
    """Return the step that the run starts from, and a digest of its final weights."""
    model = language_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    sync = {"codec": INT4, "embeddings": embeddings, "normalise": True}
    settings = config(run={"steps": steps}, sync=sync, journal={"steps": "squeezed"})
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit:
        taken = [kit.step(next_token_loss, batch) for batch in kit.batches([tokens(context.rank)])]
    return steps - len(taken), digest(model.state_dict())


def test_resume_and_replay_are_exact_and_a_changed_setting_is_not_replayed(pool, tmp_path):
    def run(name, steps, embeddings=True):
        (result,) = set(pool.run(train, 2, str(tmp_path / name), embeddings, steps))
        return result

    _, expected = run("straight", 6)
    run("resumed", 3)
    assert run("resumed", 6) == (3, expected)
    shutil.rmtree(max((tmp_path / "resumed" / "snapshots").glob("step-*")))
    shutil.copytree(tmp_path / "resumed", tmp_path / "changed")
    assert run("resumed", 6) == (6, expected)
    assert run("changed", 6, embeddings=False)[0] == 3
    assert any("compressed or exchanged differently" in text for _, _, text in events(tmp_path / "changed"))


def notice(_context, embeddings, trainable):
    """Return the `unused_codec_notice` for a model that consists mostly of its embedding and head."""
    model = language_model(8000).requires_grad_(trainable)
    model[1].requires_grad_()
    with contextlib.closing(tk.compress(DistributedDataParallel(model), INT4, embeddings=embeddings)) as sync:
        return unused_codec_notice(sync, model)


def test_embedding_compression_is_suggested_when_embeddings_dominate_traffic(pool):
    assert "sync.embeddings = true" in pool.run(notice, 2, False, True)[0]
    assert pool.run(notice, 2, True, True) == pool.run(notice, 2, False, False) == [None, None]
