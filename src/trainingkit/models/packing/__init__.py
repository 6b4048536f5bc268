"""Run a transformers model on a padded batch without computing the padding (docs/design/models.md).

The model still receives padded batches, and its head and loss see padded hidden states. In between, its stack of layers
runs on one packed row, or on groups of samples of similar length (`stack.py`). `layout.py` computes the indices, and
`attention.py` keeps attention within each sample. `remove_padding` finds the cheapest form that gives a model's own
results, by trying each on a few short samples.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.grouped_matmul import register_grouped_mm_autocast
from trainingkit.compat.modules import forward_pre_hooks
from trainingkit.compat.transformers import attention_implementation
from trainingkit.core.errors import is_out_of_memory
from trainingkit.core.logging import LOG
from trainingkit.device import is_gpu
from trainingkit.models.attention import PORTABLE_ATTENTION
from trainingkit.models.experts.load import counts_load
from trainingkit.models.masking import IGNORED
from trainingkit.models.packing.attention import NotPackableError
from trainingkit.models.packing.stack import Form, PaddingRemover, is_token_batch
from trainingkit.models.parameters import eval_mode

__all__ = ["Form", "PackingResult", "is_token_batch", "packs_samples", "padding_remover", "remove_padding"]

TOLERANCE = 1e-4
"""The allowed relative error of the loss and of each token's logits, in fp32."""
HALF_TOLERANCE = 0.05
"""The allowed relative error of the loss and of all logits together, if memory suffices only for a check in 16 bits."""
LENGTHS, TARGET_LENGTHS, PREFIX = (7, 10, 5), (4, 2, 5), 2
"""The samples of the check: their lengths, those of an encoder-decoder model's labels, and their common prefix."""
CPU_STACK_COST, GPU_STACK_COST = 48, 2048
"""The cost of another call of a stack, in tokens: reading all weights on a CPU, and launching all kernels on a GPU."""
RECURRENT_LAYERS = ("Mamba", "Rwkv", "Recurrent", "DeltaNet", "LinearAttention", "LightningAttention", "LSTM")

Context = Callable[[], contextlib.AbstractContextManager[Any]]


@dataclass(frozen=True)
class PackingResult:
    """The result of `remove_padding`: the packing mode that the model now uses.

    Attributes:
        reason: Why the samples are not packed into one row, if they are not and `sort_only` was not set.
        remover: The installed object, or None if the form is `PADDED`.
    """

    form: Form
    reason: str = ""
    remover: PaddingRemover | None = None


def remove_padding(
    model: Any, batch: Mapping[str, Tensor], *, sort_only: bool = False, in_fp32: Context = contextlib.nullcontext
) -> PackingResult:
    """Make a transformers model skip the padding of its batches, as far as that leaves its results unchanged.

    Args:
        batch: A batch on the model's device, from which the check takes its tokens.
        sort_only: Do not try to pack samples into one row.
        in_fp32: Returns a context in which the model computes in fp32.
    """
    if not is_token_batch(batch):
        return PackingResult(Form.PADDED, "its batches hold more than token ids and labels")
    reason = "" if sort_only else packing_obstacle(model)
    forms = [Form.SORTED] if sort_only or reason else [Form.SHARED, Form.PACKED, Form.SORTED]
    remover, trial = PaddingRemover(model), trial_batch(model, batch)
    device = trial["input_ids"].device
    remover.call_cost = 0  # so that even short samples are sorted into several groups
    with eval_mode(model), torch.no_grad(), torch.random.fork_rng([device] if device.type == "cuda" else []):
        candidates = [form for form in forms if _is_candidate(form, model, trial)]
        form, failure = _check_within_memory(model, remover, trial, candidates, in_fp32)
    remover.set_form(form)
    remover.call_cost = GPU_STACK_COST if is_gpu(device) else CPU_STACK_COST
    if form is Form.PADDED:
        remover.remove()
        return PackingResult(form, failure)
    if form is Form.SORTED:
        return PackingResult(form, reason or failure, remover)
    remover.varlen.verify(device)
    return PackingResult(form, "", remover)


def packs_samples(model: nn.Module) -> bool:
    """Return whether `remove_padding` has made the model's layers run on one packed row."""
    return any(map(padding_remover, model.modules()))


def padding_remover(model: nn.Module, *, may_sort: bool = False) -> PaddingRemover | None:
    """Return the object that packs this module's samples into one row, or with `may_sort` also sorts them."""
    owners = (getattr(hook, "__self__", None) for hook in forward_pre_hooks(model))
    removers = (each for each in owners if isinstance(each, PaddingRemover))
    return next((each for each in removers if may_sort or each.form in (Form.SHARED, Form.PACKED)), None)


def packing_obstacle(model: Any) -> str:
    """Return why the model's architecture or attention kernel rules out packing, or ""."""
    attention = attention_implementation(model.config.get_text_config())
    return structure_obstacle(model) or ("" if attention in PORTABLE_ATTENTION else f"it uses {attention}")


def structure_obstacle(model: Any) -> str:
    """Return why a token's result depends on its place in the row, or "". A test on short samples would miss these."""
    config = model.config.get_text_config()
    stack = model.get_decoder() if config is not model.config else model
    for module in stack.modules():
        if isinstance(module, nn.Conv1d) or any(word in type(module).__name__ for word in RECURRENT_LAYERS):
            return "it has recurrent or convolutional layers"
    if getattr(config, "attn_temperature_tuning", False):
        return "its attention temperature depends on the position in the row"
    return ""


def _is_candidate(form: Form, model: Any, trial: Mapping[str, Tensor]) -> bool:
    """Return whether to test this packing mode. `Form.SHARED` omits tokens, which routers would have to count."""
    is_causal = model.can_generate() and not model.config.is_encoder_decoder and trial["labels"].dim() == 2
    needs_all_tokens = counts_load(model) or getattr(model.config, "output_router_logits", False)
    return form is not Form.SHARED or (is_causal and not needs_all_tokens)


def _check_within_memory(
    model: Any, remover: PaddingRemover, trial: dict[str, Tensor], forms: list[Form], in_fp32: Context
) -> tuple[Form, str]:
    """Choose the packing mode by testing in fp32. If that runs out of memory, test in the weights' stored dtype."""
    for precision in (in_fp32, partial(_in_stored_dtype, model, trial["input_ids"].device)):
        remover.set_form(Form.PADDED)
        try:
            with precision():
                return _first_exact_form(model, remover, trial, forms)
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            LOG.info("The check of packing ran out of memory: %s", str(error))
    return Form.PADDED, "there is too little memory to check it"


def _in_stored_dtype(model: nn.Module, device: torch.device) -> contextlib.AbstractContextManager[Any]:
    dtype = next((each.dtype for each in model.parameters() if each.dtype == torch.float16), torch.bfloat16)
    register_grouped_mm_autocast()
    return torch.autocast(device.type, dtype, cache_enabled=False)


def _first_exact_form(
    model: Any, remover: PaddingRemover, trial: dict[str, Tensor], forms: list[Form]
) -> tuple[Form, str]:
    """Return the first packing mode that reproduces the padded batch's results, and why the previous one failed."""
    try:
        expected = loss_and_logits(model, trial)
    except Exception as error:  # Training reports the error, unless only the trial's samples cause it.
        if is_out_of_memory(error):
            raise
        LOG.warning("The model failed on the samples that check packing.", exc_info=True)
        return Form.PADDED, f"the check raised {type(error).__name__}"
    failure = ""
    for form in forms:
        remover.set_form(form)
        try:
            actual = loss_and_logits(model, trial)
        except NotPackableError as error:
            failure = str(error)
            continue
        except Exception as error:  # A model that inspects the packed mask can raise anything.
            if is_out_of_memory(error):
                raise
            LOG.info("The model cannot run %s batches.", form.value, exc_info=True)
            failure = f"its code cannot run {form.value} samples"
            continue
        if remover.computed_tokens and all(map(is_close, actual, expected, strict=False)):
            return form, failure
        failure = f"{form.value} samples give other results than separate ones"
    return Form.PADDED, failure


def loss_and_logits(model: Any, trial: dict[str, Tensor]) -> tuple[Tensor, Tensor]:
    """Return the loss, and the logits of each sample or of each token that the loss can depend on."""
    output, labels = model(**trial), trial["labels"]
    logits = output.logits.detach()
    if labels.dim() == 2:
        is_labeled = labels != IGNORED
        logits = logits[:, :-1][is_labeled[:, :-1] & is_labeled[:, 1:]]
    return output.loss[None], logits


def is_close(actual: Tensor, expected: Tensor) -> bool:
    """Return whether rounding explains the difference between two results of `loss_and_logits`."""
    actual, expected = actual.float(), expected.float()
    if torch.is_autocast_enabled(actual.device.type):
        return bool((actual - expected).norm() <= HALF_TOLERANCE * expected.norm())
    return bool(((actual - expected).norm(dim=-1) <= TOLERANCE * expected.norm(dim=-1).max()).all())


def trial_batch(model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Build short samples of different lengths with a common prefix, from the tokens of a real sample."""
    sample = batch["input_ids"][0].cpu()
    if "attention_mask" in batch:
        sample = sample[batch["attention_mask"][0].cpu() != 0]
    pool = sample[1:-1].unique() if len(sample) > 2 else sample
    generator, lengths = torch.Generator().manual_seed(0), torch.tensor(LENGTHS, device="cpu")[:, None]
    positions = torch.arange(max(LENGTHS), device="cpu")
    tokens = pool[torch.randint(len(pool), (len(LENGTHS), max(LENGTHS)), generator=generator, device="cpu")]
    tokens[:, :PREFIX] = tokens[0, :PREFIX].clone()
    tokens[positions == lengths - 1] = sample[-1]  # Some classifiers pool at the end-of-sequence token.
    mask = positions < lengths
    if batch["labels"].dim() == 1:
        labels = torch.zeros(len(LENGTHS), dtype=torch.int64, device="cpu")
    else:
        ends = torch.tensor(TARGET_LENGTHS, device="cpu")[:, None] if model.config.is_encoder_decoder else lengths
        classes = getattr(model.config, "num_labels", 1) if model.get_output_embeddings() is None else None
        labels = (tokens.long() if classes is None else tokens.long() % classes).masked_fill(positions >= ends, IGNORED)
    padding = getattr(model.config.get_text_config(), "pad_token_id", None) or 0
    trial = {"input_ids": tokens.masked_fill(~mask, padding), "attention_mask": mask.long(), "labels": labels}
    if "token_type_ids" in batch:
        trial["token_type_ids"] = torch.zeros_like(trial["attention_mask"])
    return {name: value.to(batch["input_ids"].device) for name, value in trial.items()}
