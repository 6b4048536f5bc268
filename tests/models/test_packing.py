"""Packed and sorted batches, fused layers and the fused loss give the results of padded transformers."""

import copy
import sys
from unittest import mock

import numpy as np
import pytest
import torch
import transformers
from hypothesis import given
from hypothesis import strategies as st
from peft import LoraConfig, get_peft_model, inject_adapter_in_model
from torch import nn
from torch.nn.functional import cross_entropy

from support.families import FAMILIES, VOCAB_SIZE, tiny_config, tiny_model
from trainingkit.compat.transformers import undecorated_function
from trainingkit.kernels import layers as kernels
from trainingkit.models.chunked_loss import chunk_loss
from trainingkit.models.fused import FUSED, find_fusions
from trainingkit.models.packing import Form, remove_padding, tiled
from trainingkit.models.packing.attention import use_packed_sdpa
from trainingkit.models.packing.layout import PackedLayout, group_by_length
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks

IGNORED = -100
LENGTHS, PREFIX = (90, 9, 14, 15), 3
NEVER_PACKED = {"gpt_neo", "bloom", "mpt", "llama4_text", *FAMILIES[FAMILIES.index("mamba") :]}
"""Families with their own attention code, with a temperature by position, or with recurrent layers."""
SIZES = {"vocab_size": VOCAB_SIZE, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 4, "max_position_embeddings": 96, "initializer_range": 0.2}
SIZES |= {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}


def chat_batch(lengths=LENGTHS, seed=0):
    """Return right-padded samples with a common prefix, whose prompt and last token have no label."""
    tokens = torch.randint(5, 200, (len(lengths), max(lengths)), generator=torch.Generator().manual_seed(seed))
    tokens[:, :PREFIX] = torch.arange(10, 10 + PREFIX)
    positions, ends = torch.arange(max(lengths)), torch.tensor(lengths)[:, None]
    labels = tokens.masked_fill((positions < 5) | (positions >= ends - 1), IGNORED)
    return {"input_ids": tokens * (positions < ends), "attention_mask": (positions < ends).long(), "labels": labels}


def add_lora_adapters(model):
    names = [name for name, layer in model.named_modules() if type(layer).__name__ in ("Linear", "Conv1D")]
    names = [name for name in names if ".0." in name and not name.endswith(("out_proj", "router", ".gate"))]
    transposed = type(model.get_submodule(names[0])).__name__ == "Conv1D"
    inject_adapter_in_model(LoraConfig(r=4, target_modules="|".join(names), fan_in_fan_out=transposed), model)
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            nn.init.normal_(parameter, std=0.1)
    return model


def speed_up(model, batch, **options):
    """Apply chunked loss, padding removal and fusions. Return the result of the packing check."""
    model.config.use_cache = False
    chunk_loss(model, "on", fused=True)
    result = remove_padding(model, batch, **options)
    for fusion in find_fusions(model):
        fusion.install(FUSED)
    return result


def assert_same_step(model, reference, batch, tolerance=1e-4):
    losses = [each.train()(**batch).loss for each in (model, reference)]
    for loss in losses:
        loss.backward()
    assert losses[0].item() == pytest.approx(losses[1].item(), rel=tolerance)
    gradients = {name: p.grad for name, p in reference.named_parameters() if p.grad is not None}
    floor = 1e-3 * torch.cat([each.flatten() for each in gradients.values()]).norm()  # Some are only rounding noise.
    for name, expected in gradients.items():
        assert (model.get_parameter(name).grad - expected).norm() <= tolerance * max(expected.norm(), floor), name


def sample_losses(model, batch):
    with torch.no_grad():
        logits = model.eval()(**batch).logits.detach()
    return cross_entropy(logits[:, :-1].transpose(1, 2), batch["labels"][:, 1:], reduction="none").sum(1)


@pytest.mark.parametrize("family", FAMILIES)
def test_packing_preserves_loss_gradients_and_sample_isolation_for_every_family(family):
    reference, batch = tiny_model(family), chat_batch()
    model = copy.deepcopy(reference)
    result = speed_up(model, batch)
    assert result.form is (Form.SORTED if family in NEVER_PACKED else Form.SHARED)
    assert bool(result.reason) == (family in NEVER_PACKED)
    assert_same_step(model, reference, batch)
    assert result.remover.computed_tokens <= sum(LENGTHS) + 7  # Sorting pads 9 and 14 tokens to 15.

    changed = {name: value.clone() for name, value in batch.items()}
    changed["input_ids"][1, : LENGTHS[1]] += 1
    before, after = sample_losses(model, batch), sample_losses(model, changed)
    torch.testing.assert_close(after[[0, 2, 3]], before[[0, 2, 3]], rtol=1e-5, atol=0)
    assert after[1] != before[1]


@pytest.mark.parametrize("family", ["llama", "qwen2", "gemma2", "gpt2", "gpt_oss", "deepseek_v3", "lfm2"])
def test_packed_lora_gradients_match_peft(family):
    reference, batch = add_lora_adapters(tiny_model(family)), chat_batch()
    model = copy.deepcopy(reference)
    speed_up(model, batch)
    assert "LoRA" in [fusion.name for fusion in find_fusions(model)]
    assert_same_step(model, reference, batch)


@pytest.mark.parametrize("family", ["llama", "gpt2", "gemma3_text"])
def test_tiled_attention_matches_transformers(family, monkeypatch):
    reference, batch, shapes, tiles = tiny_model(family), chat_batch((90, 87, 65, 9)), set(), tiled._tiles
    monkeypatch.setattr(tiled, "MIN_LENGTH", 10)
    monkeypatch.setattr(tiled, "_tiles", lambda query, key: shapes.add(key.shape[1]) or tiles(query, key))
    model = copy.deepcopy(reference)
    speed_up(model, batch)
    (fusion,) = tiled.find_tiled_attention(model)
    fusion.install(FUSED)
    assert_same_step(model, reference, batch)
    assert min(shapes) < tiled.TILE < max(shapes)


@pytest.mark.parametrize("family", ["qwen3", "gpt2"])
def test_tiled_attention_in_bf16_matches_transformers_without_packing(family, monkeypatch):
    reference, batch = tiny_model(family, initializer_range=0.05), chat_batch((90, 90))
    model, dtypes, tiles = copy.deepcopy(reference), set(), tiled._tiles
    monkeypatch.setattr(tiled, "_tiles", lambda *args: (dtypes.add(each[2].dtype) or each for each in tiles(*args)))
    chunk_loss(model, "on", fused=True)
    use_packed_sdpa(model)
    tiled.find_tiled_attention(model)[0].install(FUSED)
    with torch.autocast("cpu", torch.bfloat16):
        assert_same_step(model, reference, batch, tolerance=0.05)
    assert dtypes == {torch.float32}


@pytest.mark.parametrize("family", ["llama", "phi3"])
def test_rotary_embeddings_are_fused_when_their_function_has_become_a_module(family, monkeypatch):
    """The `kernels` package, which newer transformers releases depend on, turns the function into a module."""
    reference, batch = tiny_model(family), chat_batch()
    modeling = sys.modules[type(reference).__module__]
    func = undecorated_function(modeling.apply_rotary_pos_emb)

    class Func(nn.Module):
        """Wraps the rotary embedding function in a module."""

        def forward(self, *args, **kwargs):
            return func(*args, **kwargs)

    monkeypatch.setattr(modeling, "apply_rotary_pos_emb", Func())
    model = copy.deepcopy(reference)
    speed_up(model, batch)
    assert "rotary embeddings" in [fusion.name for fusion in find_fusions(model)]
    assert_same_step(model, reference, batch)


@pytest.mark.parametrize("tied", [False, True])
def test_trainable_token_embeddings_get_gradients_without_materializing_logits(tied):
    reference, batch = tiny_model("llama", tie_word_embeddings=tied), chat_batch()
    rows = batch["labels"][0, 5:7].tolist()
    tokens = {"embed_tokens": rows} | ({} if tied else {"lm_head": rows})
    get_peft_model(reference, LoraConfig(r=4, target_modules=["q_proj"], trainable_token_indices=tokens))
    model = copy.deepcopy(reference)
    assert speed_up(model, batch).form is Form.SHARED
    assert_same_step(model, reference, batch)
    assert model(**batch).logits.call.full is None


@pytest.mark.long
@pytest.mark.parametrize("family", sorted(set(FAMILIES) - NEVER_PACKED))
def test_packed_row_may_exceed_the_context_length(family):
    reference, batch = tiny_model(family), chat_batch((120, 110, 100))
    model = copy.deepcopy(reference)
    speed_up(model, batch)
    assert_same_step(model, reference, batch)


def test_packing_computes_a_shared_prefix_once_and_skips_unlabeled_trailing_tokens():
    model, batch = tiny_model("llama"), chat_batch()
    speed_up(model, batch)
    rows = []
    model.model.layers[0].register_forward_pre_hook(lambda _, args: rows.append(tuple(args[0].shape[:2])))
    model(**batch)
    assert rows == [(1, sum(length - 2 - PREFIX for length in LENGTHS) + PREFIX)]


def test_dropout_keeps_a_copy_of_the_prefix_for_each_sample():
    model, batch = tiny_model("llama", attention_dropout=0.1).train(), chat_batch()
    remover = speed_up(model, batch).remover
    model(**batch)
    assert remover.computed_tokens == sum(length - 2 for length in LENGTHS)


@pytest.mark.parametrize("sort_only", [False, True])
def test_the_load_balancing_loss_counts_every_token_once(sort_only):
    reference, batch = tiny_model("mixtral", output_router_logits=True, router_aux_loss_coef=1.0), chat_batch()
    model = copy.deepcopy(reference)
    assert speed_up(model, batch, sort_only=sort_only).form is (Form.SORTED if sort_only else Form.PACKED)
    assert_same_step(model, reference, batch)


@pytest.mark.parametrize(
    ("family", "task"),
    [
        ("bert", "SequenceClassification"),
        ("bert", "MaskedLM"),
        ("roberta", "SequenceClassification"),
        ("distilbert", "SequenceClassification"),
        ("llama", "SequenceClassification"),
    ],
)
def test_encoders_and_classifiers_are_packed(family, task):
    other = {"dropout": 0.0, "attention_dropout": 0.0, "seq_classif_dropout": 0.0, "hidden_dim": 48}
    config = tiny_config(family) if family == "llama" else transformers.AutoConfig.for_model(family, **SIZES, **other)
    reference, batch = getattr(transformers, f"AutoModelFor{task}").from_config(config), chat_batch()
    batch["input_ids"].masked_fill_(batch["attention_mask"] == 0, config.pad_token_id)
    if task == "SequenceClassification":
        batch["labels"] = torch.tensor([0, 1, 1, 0])
    if family == "bert":
        batch["token_type_ids"] = (batch["input_ids"] > 100).long()
    model = copy.deepcopy(reference)
    result = speed_up(model, batch)
    assert result.form is Form.PACKED
    assert_same_step(model, reference, batch)
    assert result.remover.computed_tokens == sum(LENGTHS)


@pytest.mark.parametrize(("family", "form"), [("t5", Form.SORTED), ("bart", Form.SORTED), ("t5gemma", Form.PACKED)])
def test_encoder_decoder_models_skip_the_padding_of_both_sides(family, form):
    half = SIZES | {"num_key_value_heads": 2, "head_dim": 8, "sliding_window": 6}
    bart = {f"{side}_{name}": 2 for side in ("encoder", "decoder") for name in ("layers", "attention_heads", "ffn_dim")}
    settings = {
        "t5": {"d_model": 32, "d_kv": 8, "d_ff": 48, "num_layers": 2, "dropout_rate": 0.0, "decoder_start_token_id": 0},
        "bart": {"d_model": 32, "dropout": 0.0, "init_std": 0.2, **bart},
        "t5gemma": {"encoder": half, "decoder": dict(half)},
    }
    config = transformers.AutoConfig.for_model(family, vocab_size=VOCAB_SIZE, **settings[family])
    reference = transformers.AutoModelForSeq2SeqLM.from_config(config)
    targets = chat_batch((7, 80, 12, 8), seed=1)
    batch = chat_batch() | {"labels": targets["input_ids"].masked_fill(targets["attention_mask"] == 0, IGNORED)}
    model = copy.deepcopy(reference)
    result = speed_up(model, batch)
    assert result.form is form
    assert_same_step(model, reference, batch)
    assert result.remover.computed_tokens < 0.4 * (batch["input_ids"].numel() + batch["labels"].numel())


def test_packing_preserves_gradients_under_activation_checkpointing():
    reference, batch = tiny_model("gemma2"), chat_batch()
    model = copy.deepcopy(reference)
    checkpoint_blocks(model, model.model.layers, "full")
    assert speed_up(model, batch).form is Form.SHARED
    assert_same_step(model, reference, batch)


def test_packing_leaves_generation_and_unsupported_batches_unchanged():
    reference, batch = tiny_model("llama"), chat_batch()
    model = copy.deepcopy(reference)
    remover = speed_up(model, batch).remover
    model(**batch).loss.backward()
    model.zero_grad()
    remover.computed_tokens = 0
    answers = [each.generate(batch["input_ids"][:1], max_new_tokens=4, do_sample=False) for each in (model, reference)]
    assert torch.equal(*answers)
    assert_same_step(model, reference, {name: value.flip(1) for name, value in batch.items()})
    assert_same_step(model, reference, batch | {"labels": batch["input_ids"]})
    assert remover.computed_tokens == 0


def test_unpacked_forward_before_backward_does_not_break_activation_checkpointing():
    reference, batch = tiny_model("llama"), chat_batch()
    model = copy.deepcopy(reference)
    checkpoint_blocks(model, model.model.layers, "full")
    speed_up(model, batch)
    loss = model(**batch).loss
    twin = transformers.AutoModelForCausalLM.from_config(copy.deepcopy(model.config))
    twin.load_state_dict(reference.state_dict())
    for each in (model, twin):
        torch.testing.assert_close(each(batch["input_ids"]).logits, reference(batch["input_ids"]).logits)
    loss.backward()


@pytest.mark.parametrize("limit", [89, 90])
def test_longrope_keeps_the_frequencies_of_the_padded_length(limit):
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
    reference = tiny_model("phi3", original_max_position_embeddings=limit, rope_parameters=rope)
    model, batch = copy.deepcopy(reference), chat_batch()
    remover = speed_up(model, batch).remover
    assert_same_step(model, reference, batch)
    assert bool(remover.computed_tokens) == (limit == 90)


def test_packing_is_disabled_for_a_model_that_mixes_samples():
    model = tiny_model("llama")
    model.model.norm.register_forward_hook(lambda _module, _args, output: output - output.mean((0, 1)))
    result = remove_padding(model, chat_batch())
    assert (result.form, result.remover) == (Form.PADDED, None)
    assert "other results" in result.reason
    assert "forward" not in vars(model.model) and model.config._attn_implementation == "sdpa"


def test_a_batch_without_labels_has_no_gradient():
    model, batch = tiny_model("llama"), chat_batch()
    speed_up(model, batch)
    loss = model(**batch | {"labels": torch.full_like(batch["labels"], IGNORED)}).loss
    loss.nan_to_num().backward()
    assert loss.isnan()
    assert not any(p.grad.any() for p in model.parameters())


@given(st.lists(st.integers(1, 12), min_size=1, max_size=7), st.integers(0, 12), st.integers(0, 20))
def test_length_groups_contain_each_sample_and_restore_the_packed_row(lengths, prefix, call_cost):
    lengths, prefix = np.array(lengths), min(prefix, *lengths)
    tokens = np.arange(len(lengths) * 12).reshape(-1, 12)
    tokens[:, :prefix] = tokens[0, :prefix]
    layout, groups = PackedLayout(lengths, 12, torch.device("cpu"), prefix), group_by_length(lengths, call_cost)
    row = tokens.ravel()[layout.batch_indices]
    spread, collect = layout.regroup(groups)
    assert len(row) == lengths.sum() - prefix * (len(lengths) - 1)
    assert np.array_equal(row[spread][collect], row)
    assert sorted(np.concatenate(groups)) == list(range(len(lengths)))
    grouped = iter(row[spread])
    for samples in groups:
        for sample in samples:
            padded = [next(grouped) for _ in range(lengths[samples].max())]
            assert padded[: lengths[sample]] == tokens[sample, : lengths[sample]].tolist()
    simplest = len(lengths) * lengths.max() + call_cost, lengths.sum() + call_cost * len(lengths)
    assert len(spread) + call_cost * len(groups) <= min(simplest)


@pytest.mark.gpu
@pytest.mark.parametrize(("family", "calls"), [("llama", 2), ("gemma3_text", 1), ("gpt_oss", 0)])
def test_gpus_use_the_variable_length_kernel_where_it_is_exact(family, calls, monkeypatch):
    from torch.nn.attention import varlen

    reference = tiny_model(family, initializer_range=0.05).cuda()
    model, batch = copy.deepcopy(reference), {name: value.cuda() for name, value in chat_batch().items()}
    if not speed_up(model, batch).remover.varlen.allows(torch.bfloat16, 8) and family != "gpt_oss":
        assert torch.cuda.get_device_capability() < (8, 0)
        return
    seen, kernel = [], varlen.varlen_attn
    monkeypatch.setattr(varlen, "varlen_attn", lambda *args, **options: seen.append(1) or kernel(*args, **options))
    if family == "gpt_oss":  # Rounding can select other experts.
        assert_same_step(model, reference, batch)
    else:
        with torch.autocast("cuda", torch.bfloat16):
            assert_same_step(model, reference, batch, tolerance=0.05)
    assert len(seen) == calls


@pytest.mark.skipif(not kernels.has_avx2(), reason="needs AVX2")
@pytest.mark.parametrize(
    ("family", "threads", "lengths"),
    [("llama", 1, LENGTHS), ("llama", 1, (40,)), ("gemma3_text", 1, LENGTHS), ("llama", 2, LENGTHS)],
)
def test_numba_kernels_match_transformers(family, threads, lengths, monkeypatch):
    torch.set_num_threads(threads)
    names = "gated_product", "gate_backward", "rms_norm", "rms_norm_backward", "low_rank_products"
    names += "rotate_halves", "softmax_in_place", "causal_attention_backward"
    spies = {name: mock.Mock(wraps=getattr(kernels, name)) for name in names}
    for name, spy in spies.items():
        monkeypatch.setattr(kernels, name, spy)
    monkeypatch.setattr(kernels, "MIN_WIDTH", 0)
    reference, batch = tiny_model(family, head_dim=32, vocab_size=208), chat_batch(lengths)
    inject_adapter_in_model(LoraConfig(r=8, target_modules=".*_proj", init_lora_weights=False), reference)
    model = copy.deepcopy(reference)
    chunk_loss(model, "on", fused=True)
    speed_up(model, batch)
    for fusion in (*find_fusions(model), *tiled.find_tiled_attention(model)):
        fusion.install(FUSED)
    assert_same_step(model, reference, batch)
    assert {name: spy.called for name, spy in spies.items()} == dict.fromkeys(spies, True)


@pytest.mark.skipif(not kernels.has_avx2(), reason="needs AVX2")
def test_numba_attention_needs_a_key_head_of_a_sample_for_each_thread():
    torch.set_num_threads(3)
    module = torch.nn.Module()
    vars(module)[tiled._ATTRIBUTE] = tiled._attend
    query = torch.empty(1, 8, 20, 64)
    key = query[:, :2]
    assert tiled.can_use_numba(module, query, key, key, np.array([10, 10]))
    assert not tiled.can_use_numba(module, query, key, key, np.array([20]))


@pytest.mark.skipif(not kernels.has_avx2(), reason="needs AVX2")
@pytest.mark.parametrize(("lengths", "uses_numba"), [((40, 37), True), ((55, 50), False), ((50, 50), False)])
@pytest.mark.parametrize(("head_dim", "limit"), [(32, "MAX_LENGTH"), (96, "MAX_NUMBA_LENGTH")])
def test_numba_attention_is_limited_by_the_longest_sample(lengths, uses_numba, head_dim, limit, monkeypatch):
    spy = mock.Mock(wraps=kernels.causal_attention)
    monkeypatch.setattr(kernels, "causal_attention", spy)
    monkeypatch.setattr(kernels, "MIN_WIDTH", 0)
    monkeypatch.setattr(tiled, limit, 40)
    reference = tiny_model("llama", head_dim=head_dim)
    batch = chat_batch(lengths)
    model = copy.deepcopy(reference)
    speed_up(model, batch)
    tiled.find_tiled_attention(model)[0].install(FUSED)
    assert_same_step(model, reference, batch)
    assert spy.called == uses_numba
