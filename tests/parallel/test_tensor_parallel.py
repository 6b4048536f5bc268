"""Tensor parallelism with a split sequence and a split vocabulary gives the loss and the gradients of one process."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import torch
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode

from parallel.tensor_cases import VOCABULARY, Case, batch_of, build, parallelize, whole_gradients
from ranks import Context, Pool
from trainingkit.parallel import Degrees
from trainingkit.parallel.sequence_parallel import LLAMA_LIKE
from trainingkit.parallel.tensor import find_parallel_plans
from trainingkit.trainer.loss import find_loss

MODEL_TYPES = {"Qwen3Moe": "qwen3_moe", "Gemma3": "gemma3_text"}


def compare_with_one_process(_context: Context, case: Case) -> None:
    """Accumulate the gradients of two batches, and evaluate a third."""
    plain, placed = build(case), parallelize(case)
    rows = 4 if "pipeline" in case.degrees else 3
    for seed in (1, 2):
        batch = batch_of(case, rows, seed)
        loss, expected = find_loss(placed.module(**batch)), plain(**batch).loss
        loss.backward()
        expected.backward()
        torch.testing.assert_close(loss.detach(), expected.detach())
    gradients = whole_gradients(placed)
    assert len(gradients) == sum(each.requires_grad for each in placed.shards.parameters())
    for name, gradient in gradients.items():
        wanted = plain.get_parameter(name).grad
        assert (gradient - wanted).abs().max() <= 1e-5 * wanted.abs().max().clamp(min=1e-2), name
    norm = torch.nn.utils.get_total_norm([each.grad for each in plain.parameters() if each.grad is not None])
    torch.testing.assert_close(placed.norm().float(), norm, rtol=1e-5, atol=0)

    batch = batch_of(case, 1, 3)
    with torch.no_grad():
        output, expected = placed.module.eval()(**batch), plain.eval()(**batch)
        if output is not None and not case.packs:
            torch.testing.assert_close(output.loss, expected.loss)
            torch.testing.assert_close(output.logits.clone(), expected.logits)


PIPELINE = {"tensor": 2, "pipeline": 2}
FOUR_LAYERS = {"num_hidden_layers": 4}
BIASES = {"attention_bias": True, "mlp_bias": True}
CASES = {
    "tied": Case("llama", {"tie_word_embeddings": True, **BIASES}),
    "chunked": Case("llama", {"pad_token_id": 31}, loss="chunked"),
    "full logits": Case("llama", loss="full"),
    "soft-capped": Case("gemma2", {"final_logit_softcapping": 0.5}),
    "soft-capped, chunked": Case("gemma2", {"final_logit_softcapping": 0.5}, loss="chunked"),
    "four ranks": Case("llama", {"num_key_value_heads": 4, **BIASES}, {"tensor": 4}),
    "fused, packed": Case("qwen3", fuses_layers=True, packs=True, recompute="full"),
    "lora": Case("qwen2", lora=True),
    "fused lora, selective": Case("llama", BIASES, lora=True, fuses_layers=True, recompute="selective"),
    "fused, selective": Case("llama", fuses_layers=True, recompute="selective"),
    "shards": Case("qwen3", {"vocab_size": 52}, {"tensor": 2, "shard": 2}, fuses_layers=True, recompute="full"),
    "pipeline": Case("qwen3", {"tie_word_embeddings": True}, PIPELINE, fuses_layers=True),
    "zbv": Case("llama", FOUR_LAYERS, PIPELINE, schedule="zbv", fuses_layers=True),
    "zbv, lora": Case("llama", FOUR_LAYERS, {"pipeline": 2}, schedule="zbv", fuses_layers=True, lora=True),
    "zbv, checkpointed": Case("llama", FOUR_LAYERS, PIPELINE, schedule="zbv", fuses_layers=True, recompute="full"),
    "experts": Case("qwen3_moe", {"output_router_logits": True}, {"tensor": 2, "expert": 2}, fuses_layers=True),
    "experts, packed": Case("qwen3_moe", {}, {"tensor": 2, "expert": 2}, packs=True),
    "gpt2": Case("gpt2"),
    "gpt2, lora": Case("gpt2", lora=True),
    "bert": Case("bert", packs=True),
    "vit": Case("vit"),
    "neox": Case("gpt_neox", {"rotary_pct": 0.5}),
    "unknown blocks": Case("olmo2", fuses_layers=True),
    "unknown blocks, lora": Case("phi3", lora=True, fuses_layers=True),
    "unknown blocks, biases": Case("starcoder2"),
}


@pytest.mark.long_variants
@pytest.mark.parametrize("name", CASES)
def test_loss_and_gradients_match_one_process(pool: Pool, name: str) -> None:
    pool.run(compare_with_one_process, CASES[name].ranks, CASES[name])


@pytest.mark.long
@pytest.mark.parametrize("family", LLAMA_LIKE)
def test_each_listed_family_splits_its_sequence_exactly(pool: Pool, family: str) -> None:
    case = Case(MODEL_TYPES.get(family, family.lower()))
    assert find_parallel_plans(build(case), Degrees(tensor=2)).splits_sequence
    pool.run(compare_with_one_process, 2, case)


@pytest.mark.parametrize(
    "case",
    [Case("olmo2"), Case("mixtral", {"router_jitter_noise": 0.1})],
    ids=["unknown blocks", "noise in unsplit experts"],
)
def test_other_models_keep_whole_sequences(case: Case) -> None:
    assert not find_parallel_plans(build(case), Degrees(tensor=2)).splits_sequence


class Observer(TorchDispatchMode):
    """Records the last dimension of each result, and counts the collectives."""

    def __init__(self) -> None:
        super().__init__()
        self.widths: set[int] = set()
        self.collectives = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if DTensor in types:  # It comes back with the operations on its parts.
            return NotImplemented
        self.collectives += "c10d" in func.namespace and func.__name__.startswith(("all", "reduce"))
        result = func(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and result.dim() > 1:
            self.widths.add(result.shape[-1])
        return result


def observe_step(_context: Context) -> tuple[set[int], list[int], int]:
    case = Case("llama")
    placed, batch, norm_tokens = parallelize(case), batch_of(case, 3, 1), []
    norm = placed.module.get_submodule("model.layers.1.input_layernorm")
    hook = norm.register_forward_pre_hook(lambda _, args: norm_tokens.append(args[0].shape[:-1].numel()))
    with hook, Observer() as seen:
        placed.module(**batch).loss.backward()
    return seen.widths, norm_tokens, seen.collectives


def test_no_rank_has_whole_logits_or_normalizes_all_tokens(pool: Pool) -> None:
    for widths, norm_tokens, collectives in pool.run(observe_step, 2):
        assert VOCABULARY not in widths
        assert norm_tokens == [11]
        assert collectives == 2 * 8 + 5  # per block; the embedding, both ends of the stack, and two for the loss


def compare_hidden_states(_context: Context) -> None:
    case = Case("llama", loss="full")
    batch = batch_of(case, 3, 1) | {"output_hidden_states": True}
    torch.testing.assert_close(parallelize(case).module(**batch).hidden_states, build(case)(**batch).hidden_states)


def test_requested_hidden_states_are_whole(pool: Pool) -> None:
    pool.run(compare_hidden_states, 2)


def train_with_dropout(_context: Context, case: Case) -> tuple[float, list[Any], dict[str, Any], Any]:
    """Return the loss, the first block's attention masks, the gradients and the generator's final state."""
    placed, masks = parallelize(case), []
    for module in placed.module.modules():
        if hasattr(module, "config"):
            module.config._attn_implementation = "eager"
    attention = next(each for each in placed.module.modules() if type(each).__name__.endswith("Attention"))
    torch.manual_seed(1)
    with attention.register_forward_hook(lambda _module, _args, output: masks.extend((output[1][0] == 0).tolist())):
        loss = placed.module(**batch_of(case, 3, 1)).loss
    loss.backward()
    gradients = {name: each.tolist() for name, each in whole_gradients(placed).items()}
    return loss.item(), masks, gradients, torch.get_rng_state().tolist()


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("family", "config"),
    [("llama", {"attention_dropout": 0.5}), ("starcoder2", {"attention_dropout": 0.5, "residual_dropout": 0.2})],
)
def test_heads_get_their_own_dropout_masks_and_recomputation_repeats_them(
    pool: Pool, family: str, config: dict[str, float]
) -> None:
    first, second = pool.run(train_with_dropout, 2, Case(family, config))
    assert all(one != other for one, other in itertools.combinations(first[1] + second[1], 2))
    assert len(first[1] + second[1]) == 4
    assert (first[0], first[2:]) == (second[0], second[2:])  # The ranks still hold one model.
    assert pool.run(train_with_dropout, 2, Case(family, config, recompute="full")) == [first, second]
