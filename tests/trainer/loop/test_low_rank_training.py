"""`lowrank` and codec flags between real ranks: bytes, error feedback, equal replicas, resume and replay."""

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
from support.small_runs import config, digest, open_rank
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit.sync.build import build_sync
from trainingkit.sync.section import SyncSection
from trainingkit.trainer.kit import Kit

CODEC = "lowrank(16)|int4+embeddings"
VOCABULARY, WIDTH, USED_TOKENS = 1001, 300, 50


def language_model():
    """Build a model with an untied embedding, two LoRA-sized matrices, and a head that ends in a partial block."""
    torch.manual_seed(0)
    thin = nn.Linear(WIDTH, 24), nn.Linear(24, WIDTH)
    return nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *thin, nn.Linear(WIDTH, VOCABULARY))


def tokens(seed):
    return torch.randint(USED_TOKENS, (32,), generator=torch.Generator().manual_seed(seed))


def next_token_loss(model, ids):
    return nn.functional.cross_entropy(model(ids), ids + 1)


def check_error_feedback(context, device="cpu"):
    ranks = context.world_size
    model, plain = DistributedDataParallel(language_model().to(device)), language_model()
    received = {name: torch.zeros(()) for name, _ in plain.named_parameters()}
    with contextlib.closing(tk.compress(model, CODEC)) as sync:
        for step in range(4):
            model.zero_grad()
            next_token_loss(model, tokens(10 * step + context.rank).to(device)).backward()
            sent = sync.commit().wire_bytes
            dense = 2 * 24 * WIDTH * (4 + 16 / 64) / 8 + 2 * (24 + WIDTH + VOCABULARY)
            assert sent == pytest.approx((ranks - 1) * (2 * (VOCABULARY + WIDTH) * 10 + dense), rel=0.01)
            for rank in range(ranks):
                (next_token_loss(plain, tokens(10 * step + rank)) / ranks).backward()
            for name, parameter in model.module.named_parameters():
                received[name] = received[name] + parameter.grad.cpu()
        residuals = sync.state_dict()["own"]
    assert not received["0.weight"][USED_TOKENS:].any()
    for name, parameter in plain.named_parameters():
        dist.all_reduce(residuals[name])
        owed = residuals[name].view_as(parameter) / ranks
        torch.testing.assert_close(received[name] + owed, parameter.grad)
        assert owed.norm() < 0.4 * parameter.grad.norm()
    return digest(received)


@pytest.mark.parametrize("ranks", [2, pytest.param(3, marks=pytest.mark.long)])
def test_every_step_is_compressed_and_gradients_are_conserved(pool, ranks):
    assert len(set(pool.run(check_error_feedback, ranks))) == 1


@pytest.mark.gpu(2)
def test_gpu_replicas_agree_and_conserve_gradients(pool):
    assert len(set(pool.run(check_error_feedback_on_gpu, 2))) == 1


def check_error_feedback_on_gpu(context):
    torch.cuda.set_device(context.rank)
    return check_error_feedback(context, f"cuda:{context.rank}")


def train_sharded(context):
    model, mesh = language_model(), init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    fully_shard(model, mesh=mesh["shard"])
    optimizer, losses = torch.optim.AdamW(model.parameters(), lr=0.01), []
    with contextlib.closing(tk.compress(model, CODEC)) as sync:
        for step in range(8):
            optimizer.zero_grad()
            losses.append(next_token_loss(model, tokens(10 * step + context.rank)))
            losses[-1].backward()
            optimizer.step()
        assert sync.stats()["sent_bytes"] / 8 < sync.stats()["fp32_bytes"] / 30
    assert losses[-1] < losses[0] / 2
    return digest({name: parameter.full_tensor() for name, parameter in model.named_parameters()})


@pytest.mark.long
def test_sharded_replicas_stay_equal_and_learn(pool):
    assert len(set(pool.run(train_sharded, 4))) == 1


def train(context, folder, steps, sync):
    """Return the step that the run starts from, and a digest of its final weights."""
    model = language_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    settings = config(run={"steps": steps}, sync=sync, journal={"steps": "squeezed"})
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit:
        taken = [kit.step(next_token_loss, batch) for batch in kit.batches([tokens(context.rank)])]
    return steps - len(taken), digest(model.state_dict())


@pytest.mark.parametrize(
    "sync",
    [{"codec": CODEC}, pytest.param({"codec": CODEC + "+normalise", "warmup_steps": 2}, marks=pytest.mark.long)],
)
def test_resume_and_replay_are_exact(pool, tmp_path, sync):
    def run(name, steps):
        (result,) = set(pool.run(train, 2, str(tmp_path / name), steps, sync))
        return result

    _, expected = run("straight", 6)
    run("resumed", 3)
    assert run("resumed", 6) == (3, expected)
    shutil.rmtree(max((tmp_path / "resumed" / "snapshots").glob("step-*")))
    assert run("resumed", 6) == (6, expected)


def check_islands_are_refused(_context):
    with pytest.raises(ConfigError, match="does not support islands"):
        build_sync(DistributedDataParallel(language_model()), "lowrank(16)|int4", islands=[[0], [1]])


def test_low_rank_refuses_islands(pool):
    pool.run(check_islands_are_refused, 2)


def get_enabled_codec_flags(_context, codec):
    model = DistributedDataParallel(language_model())
    with contextlib.closing(tk.compress(model, codec, optimizer=torch.optim.SGD(model.parameters()))) as sync:
        return {flag for flag in ("embeddings", "normalise") if sync.describe().get(flag)}


@pytest.mark.parametrize(
    ("codec", "flags"),
    [("all|int4", set()), ("all|int4 + Normalise", {"normalise"}), ("every(2)|all|int4+embeddings", {"embeddings"})],
)
def test_codec_flag_enables_the_matching_setting_in_scripts_and_recipes(pool, codec, flags):
    assert pool.run(get_enabled_codec_flags, 2, codec) == [flags] * 2
    expected = SyncSection(codec=codec.partition("+")[0], **dict.fromkeys(flags, True))
    assert check(SyncSection, {"codec": codec}) == expected


def test_plus_sign_in_a_number_is_not_a_codec_flag():
    assert SyncSection(codec="topk(1e+0)|int4+embeddings").codec == SyncSection(codec="topk(1.0)|int4").codec


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"codec": "all|int4+embedding"}, "Did you mean '+embeddings'?"),
        ({"codec": "all|int4+normalise", "normalise": False}, "contradicts the flag"),
    ],
)
def test_a_wrong_flag_is_refused(values, words):
    with pytest.raises(ConfigError) as caught:
        check(SyncSection, values, field="sync")
    assert words in str(caught.value)
