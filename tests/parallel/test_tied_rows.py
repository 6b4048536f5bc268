"""A tied embedding that only the last stage holds trains as in one process, with traffic that follows the tokens."""

import copy

import pytest
import torch
import transformers

from lifecycle.cases import DEFAULT
from lifecycle.life_cycle import check_life_cycle
from parallel import tiny_models
from parallel.one_process import find_loss
from support.families import tiny_config
from trainingkit.parallel import Degrees
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.tied_rows import can_lend_rows
from trainingkit_lab.parallelize import parallelize


def build_tied_pipeline(model, sample, ranks=2, **options):
    options |= {"loss": find_loss, "weigh": lambda batch: len(batch["labels"]), "micro_batches": ranks}
    return parallelize(model, Mesh(Degrees(pipeline=ranks), "cpu"), sample=sample, tied_rows=True, **options)


def make_token_batch(rows):
    ids = torch.randint(0, 40, (rows, 12))
    ids[:, 3] = 0  # the padding token, whose lookups have no gradient
    return {"input_ids": ids, "labels": ids}


def compare_with_one_process(_context, family, ranks, schedule):
    """Check a tied pipeline's gradients against the unsplit model. Return whether this rank has the embedding."""
    torch.manual_seed(0)
    config = tiny_config(family)
    config.update({"tie_word_embeddings": True, "use_cache": False})
    config.update({"num_hidden_layers": 4} if family == "llama" else {})
    config.update({key: 0.0 for key in config.to_dict() if key.endswith(("dropout", "pdrop"))})
    whole = transformers.AutoModelForCausalLM.from_config(config)
    batches = [make_token_batch(ranks) for _ in range(5)]
    placed = build_tied_pipeline(copy.deepcopy(whole), batches[0], ranks, schedule=schedule)
    optimizer = torch.optim.SGD([*whole.parameters(), *placed.shards.parameters()], lr=0.01)
    for step in (batches[:2], batches[2:4]):
        optimizer.zero_grad()
        for batch in step:
            placed.module(**batch).backward()
            whole(**batch).loss.backward()
        for name, shard in placed.shards.named_parameters():
            torch.testing.assert_close(shard.grad, whole.get_parameter(name).grad, rtol=1e-3, atol=1e-4)
        optimizer.step()
    with torch.no_grad():
        if (output := placed.module.eval()(**batches[4])) is not None:
            torch.testing.assert_close(output.loss, whole(**batches[4]).loss, rtol=1e-4, atol=0)
    embedding = whole.get_input_embeddings().weight
    return any(whole.get_parameter(name) is embedding for name, _ in placed.shards.named_parameters())


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("family", "ranks", "schedule"),
    [
        ("llama", 3, "1f1b"),
        ("llama", 2, "interleaved"),
        ("gemma3_text", 2, "1f1b"),
        *(pytest.param(each, 2, "1f1b", marks=pytest.mark.slow) for each in ("qwen3", "gpt2", "granite", "cohere")),
    ],
)
def test_gradients_and_evaluation_match_one_process(pool, family, ranks, schedule):
    assert pool.run(compare_with_one_process, ranks, family, ranks, schedule) == [False] * (ranks - 1) + [True]


def step_bytes(_context, vocab_size):
    """Return the bytes that this pipeline stage sends in one forward and backward pass."""
    torch.manual_seed(0)
    batch = make_token_batch(2)
    placed = build_tied_pipeline(tiny_models.llama(tie_word_embeddings=True, vocab_size=vocab_size), batch)
    placed.module(**batch).backward()
    assert not placed.tied_groups
    return placed.module.link.take_sent_bytes()


def test_traffic_does_not_grow_with_the_vocabulary(pool):
    assert pool.run(step_bytes, 2, 100) == pool.run(step_bytes, 2, 8000)


def test_tied_rows_are_disabled_for_masked_untied_and_frozen_embeddings():
    frozen = tiny_models.tied()
    frozen.lm_head.requires_grad_(False)
    for model in (tiny_models.MODELS["bert"](), tiny_models.llama(), frozen):
        assert not can_lend_rows(model, outline_model(model))


@pytest.mark.slow
@pytest.mark.parametrize(
    "values",
    ["muon ragged accumulate recompute", "bf16 bf16_weights adamw_8bit", "bf16_weights local_steps", "fp16 int4"],
)
def test_pipeline_with_tied_embeddings_trains_resumes_and_exports(pool, tmp_path, values):
    check_life_cycle(pool, DEFAULT.using("tied", "pipeline", *values.split()), tmp_path)


@pytest.mark.gpu(2, simulated=True)
def test_pipeline_with_tied_embeddings_trains_resumes_and_exports_on_gpus(pool, tmp_path):
    check_life_cycle(pool, DEFAULT.using("tied", "pipeline"), tmp_path, device="cuda")
