"""Context parallelism matches one process, keeps a fraction of its activations, and refuses what it cannot split."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
import transformers

from parallel import tiny_models
from ranks import Context, Pool
from support import families
from trainingkit.core.errors import ConfigError, StepError
from trainingkit.models.chunked_loss import chunk_loss
from trainingkit.models.experts import prepare_experts
from trainingkit.models.masking import MaskInputs
from trainingkit.models.packing import remove_padding
from trainingkit.models.packing.documents import attend_within_documents
from trainingkit.parallel import Degrees
from trainingkit.parallel.context import check_context_split
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.micro_batches import BatchDivider
from trainingkit.trainer.batch import count_targets
from trainingkit.trainer.loss import find_loss, loss_weight
from trainingkit_lab.parallelize import parallelize

Batch = dict[str, torch.Tensor]
END = 2
SIZES = {"vocab_size": 50, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4}
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
LONG_ROPE = {"rope_type": "longrope", "rope_theta": 10.0, "short_factor": [1.0, 1.0], "long_factor": [3.0, 5.0]}


def build(kind: str, head: str = "AutoModelForCausalLM", /, **more: Any) -> Any:
    """Return a tiny model whose weights are large enough for attention to depend on every input."""
    torch.manual_seed(0)
    settings = SIZES | {"initializer_range": 0.2, "pad_token_id": 0, "eos_token_id": END, "use_cache": False} | more
    return getattr(transformers, head).from_config(transformers.AutoConfig.for_model(kind, **settings))


def balanced_experts() -> Any:
    model = build("mixtral", num_key_value_heads=2, num_local_experts=4, router_aux_loss_coef=1.0)
    prepare_experts(model, balances=True, is_pretraining=True)
    return model


def chunked(*, fused: bool) -> Any:
    model = build("llama")
    chunk_loss(model, "on", fused=fused)
    return model


MODELS: dict[str, Callable[[], Any]] = {
    "llama": lambda: build("llama", num_key_value_heads=2),
    "four layers": lambda: build("llama", num_hidden_layers=4),
    "one key head": lambda: build("llama", num_key_value_heads=1),
    "uneven key heads": lambda: build("llama", hidden_size=24, num_attention_heads=6, num_key_value_heads=3),
    "eager": lambda: build("llama", num_key_value_heads=1, attn_implementation="eager"),
    "window": lambda: build("mistral", num_key_value_heads=2, sliding_window=4),
    "soft-capped": lambda: build(
        "gemma2", num_key_value_heads=2, head_dim=4, sliding_window=4, attn_implementation="eager"
    ),
    "long rope": lambda: build(
        "phi3", rope_parameters=dict(LONG_ROPE), original_max_position_embeddings=11, max_position_embeddings=64
    ),
    "experts": balanced_experts,
    "chunked loss": lambda: chunked(fused=False),
    "fused loss": lambda: chunked(fused=True),
    "roberta": lambda: build("roberta", "AutoModelForMaskedLM", **NO_DROPOUT),
    "pooled": lambda: build("bert", "AutoModelForSequenceClassification", **NO_DROPOUT),
    "last token": lambda: build("llama", "AutoModelForSequenceClassification"),
}


def padded(lengths: list[int], *, on_left: bool = False) -> Batch:
    """Return samples with a common prefix. The first two tokens of each have no label."""
    tokens = torch.randint(3, 50, (len(lengths), max(lengths)), generator=torch.Generator().manual_seed(sum(lengths)))
    tokens[:, :2] = 5
    positions = torch.arange(max(lengths)) - (max(lengths) - torch.tensor(lengths)[:, None]) * on_left
    mask = (positions >= 0) & (positions < torch.tensor(lengths)[:, None])
    labels = tokens.masked_fill(~mask | (positions < 2), -100)
    return {"input_ids": tokens * mask, "attention_mask": mask.long(), "labels": labels}


def unpadded(rows: int, width: int) -> Batch:
    tokens = padded([width] * rows)["input_ids"]
    return {"input_ids": tokens, "labels": tokens}


def make_batches(family: str, form: str) -> list[Batch]:
    """Return batches whose token counts leave different remainders. One has fewer tokens than there are ranks."""
    if form in ("right", "left", "packed"):
        batches = [padded(each, on_left=form == "left") for each in ([13, 4, 9], [3], [6, 16])]
    else:
        batches = [unpadded(3, 13), unpadded(1, 3), unpadded(2, 16)]
    for batch in batches if form in ("documents", "positions") else ():
        batch["input_ids"][:, 4::7] = END
        if form == "positions":
            batch["position_ids"] = document_positions(batch["input_ids"])
    if family in ("pooled", "last token"):
        return [batch | {"labels": torch.arange(len(batch["labels"])) % 2} for batch in batches]
    return batches


def document_positions(tokens: torch.Tensor) -> torch.Tensor:
    positions = torch.zeros_like(tokens)
    for column in range(1, tokens.shape[1]):
        positions[:, column] = (positions[:, column - 1] + 1) * (tokens[:, column - 1] != END)
    return positions


def spread(model: Any, degrees: Degrees, **options: Any) -> Any:
    mesh = Mesh(degrees, "cpu")
    sample = options.pop("sample", padded([12]))
    return parallelize(model, mesh, loss=find_loss, weigh=count_targets, sample=sample, **options)


def gradient_error(placed: Any, plain: Any) -> float:
    """Return the largest error of a gradient, relative to the largest element of all gradients."""
    expected = {name: each.grad for name, each in plain.named_parameters() if each.grad is not None}
    largest = max(float(each.abs().max()) for each in expected.values())
    named = placed.shards.named_shards()
    errors = [parameter.grad.full_tensor() - expected[name] for name, _, parameter in named if name in expected]
    return max(float(each.abs().max()) for each in errors) / largest


def compare_with_one_process(context: Context, family: str, form: str) -> float:
    model, plain, batches = MODELS[family](), MODELS[family](), make_batches(family, form)
    if form == "packed":
        assert remove_padding(model, batches[0]).form.value in ("shared", "packed")
    if form == "documents":
        assert not attend_within_documents(model, END, 16)
    placed = spread(model, Degrees(context=dist.get_world_size()), sample=batches[0])
    for batch in batches:
        # transformers itself separates documents by their positions.
        positions = {"position_ids": document_positions(batch["input_ids"])} if form == "documents" else {}
        loss, expected = model.train()(**batch).loss, plain.train()(**batch, **positions).loss
        torch.testing.assert_close(loss, expected)
        assert loss_weight(loss, batch) == loss_weight(expected, batch)
        loss.backward()
        expected.backward()
        with torch.no_grad():
            torch.testing.assert_close(model.eval()(**batch).loss, plain.eval()(**batch, **positions).loss)
        placed.reshard()
    return gradient_error(placed, plain)


@pytest.mark.long
@pytest.mark.parametrize(
    ("family", "form", "ranks"),
    [
        *(("llama", form, 4) for form in ("whole", "right", "left", "packed", "documents", "positions")),
        *(("window", form, 4) for form in ("whole", "packed", "documents")),
        *(("experts", form, 4) for form in ("whole", "packed")),
        *((family, "right", 4) for family in MODELS if family not in ("llama", "four layers", "uneven key heads")),
        ("uneven key heads", "right", 2),
        ("pooled", "packed", 2),
    ],
)
def test_losses_and_gradients_match_one_process(pool: Pool, family: str, form: str, ranks: int) -> None:
    assert max(pool.run(compare_with_one_process, ranks, family, form)) < 1e-5


REFUSED = {"gpt_oss", "gpt_neo", "bloom", "mpt", "llama4_text", "qwen3_5", "qwen3_vl"}
"""Besides recurrent models: those with sinks, their own attention code or their own kind of positions."""


def compare_family(context: Context, family: str) -> float | None:
    """Return the error of the gradients, or None if the family is refused."""
    model, plain, batch = families.tiny_model(family), families.tiny_model(family), padded([17, 4, 10])
    try:
        placed = spread(model, Degrees(context=2))
    except ConfigError:
        return None
    for each in (model, plain):
        each.train()(**batch, use_cache=False).loss.backward()
    return gradient_error(placed, plain)


@pytest.mark.slow
@pytest.mark.parametrize("family", [*families.FAMILIES, *families.VISION_FAMILIES])
def test_every_family_matches_one_process_or_is_refused(pool: Pool, family: str) -> None:
    error, _ = pool.run(compare_family, 2, family)
    if family in REFUSED or family in families.FAMILIES[families.FAMILIES.index("mamba") :]:
        assert error is None
    else:
        assert error is not None and error < 1e-4


def compare_pipeline(context: Context, family: str, form: str, schedule: str) -> float:
    model, plain = MODELS[family](), MODELS[family]()
    if form == "packed":
        remove_padding(model, padded([12]))
    divider = BatchDivider(2, 2, 1, by_length=True)
    options = {"schedule": schedule, "micro_batches": 2, "divider": divider, "denominator": loss_weight}
    placed = spread(model, Degrees(pipeline=2, context=2), **options)
    for lengths in ([13, 4, 9, 7], [11], [5, 20]):
        batch = padded(lengths)
        loss = placed.module(**batch)
        loss.backward()
        # A router loss is computed per micro-batch, which is a single sample for the lengths above.
        rows = [{name: value[[row], :length] for name, value in batch.items()} for row, length in enumerate(lengths)]
        expected = torch.stack([plain(**row).loss * count_targets(row) for row in rows]).sum() / count_targets(batch)
        expected.backward()
        torch.testing.assert_close(loss.detach(), expected.detach())
    return gradient_error(placed, plain)


@pytest.mark.long
@pytest.mark.parametrize(
    ("family", "form", "schedule"),
    [("llama", "packed", "1f1b"), ("experts", "sorted", "1f1b"), ("four layers", "packed", "zbv")],
)
def test_pipeline_with_varying_lengths_matches_one_process(pool: Pool, family: str, form: str, schedule: str) -> None:
    assert max(pool.run(compare_pipeline, 4, family, form, schedule)) < 1e-5


def saved_bytes(model: Any, batch: Batch) -> int:
    """Return the bytes that a forward pass saves for backward, other than weights."""
    saved: dict[int, Any] = {}

    def note(tensor: torch.Tensor) -> torch.Tensor:
        is_weight = isinstance(tensor if tensor._base is None else tensor._base, torch.nn.Parameter)
        if not is_weight:
            saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        loss = model(**batch).loss
    total = sum(storage.nbytes() for storage in saved.values())
    loss.backward()
    return total


def share_of_activations(context: Context, key_heads: int, has_documents: bool) -> float:
    sizes = {"hidden_size": 128, "intermediate_size": 352, "num_hidden_layers": 4, "num_attention_heads": 8}
    model, plain = (build("llama", **sizes, vocab_size=256, num_key_value_heads=key_heads) for _ in range(2))
    batch = unpadded(1, 512)
    batch["input_ids"][0, [199, 255]] = END
    for each in (model, plain) if has_documents else ():
        assert not attend_within_documents(each, END, 512)
    spread(model, Degrees(context=4))
    return saved_bytes(model, batch) / saved_bytes(plain, batch)


@pytest.mark.long
@pytest.mark.parametrize(("key_heads", "has_documents"), [(8, False), (4, True), (1, True)])
def test_one_of_four_ranks_saves_at_most_three_tenths_of_the_activations(
    pool: Pool, key_heads: int, has_documents: bool
) -> None:
    shares = pool.run(share_of_activations, 4, key_heads, has_documents)
    print(f"share of the activations: {max(shares):.3f}")
    assert 0.2 < max(shares) <= 0.3


def saved_bytes_per_token(context: Context, lengths: tuple[int, ...]) -> list[float]:
    model = build("mistral", num_hidden_layers=1, num_key_value_heads=1, sliding_window=64)
    spread(model, Degrees(context=2))
    return [saved_bytes(model, padded([length - 1, 40])) / length for length in lengths]


@pytest.mark.long
def test_memory_of_a_padded_sample_under_a_sliding_window_is_linear_in_its_length(pool: Pool) -> None:
    (short, long), _ = pool.run(saved_bytes_per_token, 2, (4096, 131_072))
    assert long <= short


def draw_masks(context: Context) -> tuple[list[Any], list[Any], float]:
    model = build("bert", "AutoModelForMaskedLM", hidden_dropout_prob=0.5)
    model.register_forward_pre_hook(MaskInputs(1, 50), with_kwargs=True)
    spread(model, Degrees(context=2))
    seen: dict[str, Any] = {}
    model.register_forward_pre_hook(lambda _module, _args, inputs: seen.update(inputs), with_kwargs=True)
    model.bert.embeddings.dropout.register_forward_hook(lambda *call: seen.update(dropped=call[2] == 0))
    torch.manual_seed(1)
    dropped, losses = [], []
    for _ in range(2):
        loss = model.train()(**unpadded(2, 16)).loss
        loss.backward()
        losses.append(loss.item())
        dropped.append(seen["dropped"].tolist())
    return dropped, seen["labels"].tolist(), losses[-1]


@pytest.mark.long
def test_ranks_draw_their_own_dropout_masks_but_mask_the_same_tokens(pool: Pool) -> None:
    (dropped, labels, loss), (other_dropped, other_labels, other_loss) = pool.run(draw_masks, 2)
    assert len({str(each) for each in (*dropped, *other_dropped)}) == 4
    assert (labels, loss) == (other_labels, other_loss)


def run_unusual_batches(context: Context) -> None:
    model = MODELS["llama"]()
    placed = spread(model, Degrees(context=2))
    batch = padded([9, 5])
    loss = model(**batch | {"labels": torch.full_like(batch["labels"], -100)}).loss
    assert loss_weight(loss, batch) == 0
    (loss.nan_to_num() * 0).backward()
    assert all(not parameter.grad.full_tensor().any() for _, _, parameter in placed.shards.named_shards())
    batch["attention_mask"][0, 3] = 0
    with pytest.raises(StepError, match="middle of a sample"):
        model(**batch)


@pytest.mark.long
def test_batch_without_labels_has_no_gradient_and_a_mask_with_holes_is_refused(pool: Pool) -> None:
    pool.run(run_unusual_batches, 2)


def with_mixing(mix: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Return a Llama to which custom code adds a function of the hidden states [rows, tokens, width]."""
    model = build("llama")
    model.model.layers[1].mlp.register_forward_hook(lambda _module, inputs, output: output + mix(inputs[0]))
    return model


UNSUPPORTED: dict[str, Callable[[], Any]] = {
    "previous token": lambda: with_mixing(lambda x: x.roll(1, 1)),
    "mean over tokens": lambda: with_mixing(lambda x: x.mean(1, keepdim=True)),
    "own positions": lambda: with_mixing(lambda x: torch.arange(x.shape[1])[:, None].sin() * x),
    "state-space": lambda: build("mamba", state_size=4),
    "alibi": lambda: build("bloom"),
    "not transformers": tiny_models.plain,
    "images": tiny_models.vit,
}


@pytest.mark.parametrize("family", UNSUPPORTED)
def test_model_whose_tokens_mix_outside_attention_is_refused(family: str) -> None:
    sample = tiny_models.batch("vit", 1) if family == "images" else padded([12])
    with pytest.raises(ConfigError) as raised:
        check_context_split(UNSUPPORTED[family](), sample, Degrees(context=2))
    assert raised.value.field == "parallel.context"


def test_degree_that_does_not_divide_the_heads_is_refused_with_those_that_do() -> None:
    with pytest.raises(ConfigError) as raised:
        check_context_split(build("llama"), padded([12]), Degrees(context=4, tensor=2))
    assert "one of 1, 2," in str(raised.value)


def test_check_leaves_the_model_as_it_was() -> None:
    model, batch = MODELS["one key head"](), padded([9, 5])
    before = model(**batch).logits
    assert check_context_split(model, batch, Degrees(context=4)).splits_head
    assert torch.equal(model(**batch).logits, before)
