"""Compute the mean validation loss and the metrics derived from it.

Each rank evaluates its own batches, and one float64 all-reduce combines the sums. A batch is weighted by the
denominator of its mean loss, so the result does not depend on the batch size or the number of ranks. For the
same reason, the samples that a sampler repeats to fill up the ranks are skipped.
"""

from __future__ import annotations

import gc
import math
import operator
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy

from trainingkit.cluster.default_device import script_default_device
from trainingkit.cluster.messages import start_all_reduce
from trainingkit.config.recipe import Recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import is_out_of_memory
from trainingkit.data.contract import Corpus, Sample, Source
from trainingkit.data.script_loaders import without_padding
from trainingkit.models.chunked_loss import LazyLogits
from trainingkit.models.masking import mask_padded_batch, masks_inputs
from trainingkit.models.packing import is_token_batch
from trainingkit.models.parameters import describe_model, eval_mode
from trainingkit.models.streaming import retry_with_streaming
from trainingkit.parallel.fsdp import repeat_last_batch
from trainingkit.parallel.mesh import Mesh
from trainingkit.precision.compute import ComputePrecision
from trainingkit.sync.control import detect_lost_peers
from trainingkit.trainer.batch import (
    IGNORED,
    count_samples,
    count_targets,
    count_tokens,
    fields,
    find_labels,
    to_device,
)
from trainingkit.trainer.loss import call_model, find_loss

AUTO_SHARE, AUTO_MAX_SAMPLES = 0.05, 128
"""With `eval.samples = "auto"`: the share of a run's time for evaluation, and the most samples."""
NEGLIGIBLE_FLOPS = 10**11
"""An evaluation of this size takes about a second on one CPU core, so "auto" allows it in a run of any length."""
FORWARD_COST = 0.5
"""The time to evaluate a sample, relative to training on it with LoRA. With all weights it is a third."""
TOP_CLASSES = 5

_END = object()


class _Sums(NamedTuple):
    """Totals over batches, which one all-reduce adds up over the ranks.

    The loss is summed with two weights, because a causal model never predicts the first label of a row. Each rank votes
    for the one that matches its logits.
    """

    loss: float = 0.0
    weight: float = 0.0
    shifted_loss: float = 0.0
    shifted_weight: float = 0.0
    shifted_votes: float = 0.0
    unshifted_votes: float = 0.0
    samples: float = 0.0
    correct: float = 0.0
    classified: float = 0.0
    correct_in_top: float = 0.0
    ranked: float = 0.0
    correct_tokens: float = 0.0
    shifted_correct_tokens: float = 0.0
    scored: float = 0.0


@dataclass(frozen=True)
class SourceBatches:
    """The validation batches of one weighted source, and how often training has read that source."""

    name: str
    share: float
    epochs: float
    batches: Iterable[Any]


@dataclass(frozen=True)
class MixtureBatches:
    """Validation batches for which `evaluate` reports each source."""

    sources: list[SourceBatches]

    def __iter__(self) -> Iterator[Any]:
        return (batch for source in self.sources for batch in source.batches)


@dataclass(frozen=True)
class _SourceSlice:
    source: Source
    indices: range

    def __len__(self) -> int:
        return len(self.indices)

    def sample(self, index: int) -> Sample:
        return self.source.sample(self.indices[index])


def validation_batches(
    corpus: Corpus, limit: int | None, position: int, read: Callable[[Source, int | None], Iterable[Any]]
) -> Iterable[Any]:
    """Return `read(validation split, limit)`. Weighted sources are read one by one, and share the limit equally.

    Args:
        position: The number of samples that have been trained on.
    """
    if not corpus.info.sources:
        return read(corpus.validation, limit)
    sources = []
    start = 0
    for source in corpus.info.sources:
        split = _SourceSlice(corpus.validation, range(start, start + source["validation_samples"]))
        batches = read(split, limit and math.ceil(limit / len(corpus.info.sources)))
        epochs = position * source["share"] / source["train_samples"]
        sources.append(SourceBatches(source["name"], source["share"], epochs, batches))
        start += len(split)
    return MixtureBatches(sources)


def eval_limit(recipe: Recipe, info: DataInfo, model: nn.Module) -> int | None:
    """Return the number of samples that each evaluation of a run uses, or None for all.

    "auto" is worked out for one worker, so the samples do not change with the workers. More workers only lower the
    share of the time.
    """
    if recipe.eval.samples != "auto":
        return recipe.eval.samples or None
    steps = recipe.total_steps(info, 1)
    evaluations = 2 + (steps // recipe.eval.every if recipe.eval.every else 0)
    affordable = int(AUTO_SHARE * steps * recipe.samples_per_step(1) / (FORWARD_COST * evaluations))
    sample_flops = 2 * describe_model(model)["parameters"] * (info.seq_len or 256)
    return min(max(affordable, NEGLIGIBLE_FLOPS // max(1, sample_flops), 1), AUTO_MAX_SAMPLES)


def evaluate(
    model: nn.Module,
    batches: Iterable[Any],
    *,
    loss_fn: Callable[[Any, Any], Any] = call_model,
    info: DataInfo | None,
    group: dist.ProcessGroup | None,
    compute: ComputePrecision,
    device: torch.device,
    mesh: Mesh | None = None,
    on_skip: Callable[[str], object] | None = None,
) -> tuple[dict[str, float], int]:
    """Return the metrics over the batches of all ranks, and the number of samples.

    Args:
        batches: This rank's batches. Their number may differ between ranks.
        loss_fn: The training loss function. Its output may also contain `logits`.
        mesh: The device mesh of a sharded, tensor-parallel or pipeline-parallel model.
        on_skip: Receives a warning about samples that do not fit in memory. Without it, they raise an error.

    Returns:
        `loss` in nats; `bits_per_byte` (loss / ln 2 / bytes per token) if the bytes per token are known; and
        `accuracy` if the output has `logits` of shape [batch, classes] and the labels have shape [batch].
        Images of more than five classes also have `top5_accuracy`.
        A pretrained model's language task also has `token_accuracy`, the share of targets that have the top logit.
        For `MixtureBatches`, these are means by the sources' weights, followed by `loss/NAME` and `epochs/NAME`.
    """
    if isinstance(batches, MixtureBatches):
        options = {"info": info, "group": group, "compute": compute, "device": device, "mesh": mesh}
        return _evaluate_sources(batches, partial(evaluate, model, loss_fn=loss_fn, on_skip=on_skip, **options))
    sums, counts_hits = _Sums(), info is not None and info.task == "language" and info.objective is not None

    def sum_batch(batch: Any) -> _Sums:
        voted, masked = (
            bool(sums.shifted_votes or sums.unshifted_votes),
            mask_padded_batch(model, to_device(batch, device)),
        )
        with compute.forward():  # This may hold the weights, so it must end before more of them are streamed.
            return _batch_sums(loss_fn, model, masked, voted=voted, counts_hits=counts_hits)

    with eval_mode(model), torch.no_grad(), without_padding(batches) as unpadded:
        for batch, counts in _synchronized_batches(_on_user_default_device(unpadded), mesh):
            added = _sum_within_memory(sum_batch, model, batch, on_skip) if info and not mesh else sum_batch(batch)
            if counts:
                sums = _Sums(*map(operator.add, sums, added, strict=False))
    if group is not None:
        reduced = torch.tensor(sums, dtype=torch.float64, device="cpu")
        with detect_lost_peers():
            start_all_reduce(reduced, group).wait()
        sums = _Sums(*reduced.tolist())
    shifted = sums.shifted_votes > sums.unshifted_votes
    loss_sum, weight = (sums.shifted_loss, sums.shifted_weight) if shifted else (sums.loss, sums.weight)
    metrics = {"loss": loss_sum / weight if weight else math.nan}
    if info is not None and info.task == "language" and info.bytes_per_token and not masks_inputs(model):
        metrics["bits_per_byte"] = metrics["loss"] / math.log(2) / info.bytes_per_token
    if sums.classified:
        metrics["accuracy"] = sums.correct / sums.classified
        if sums.ranked and info is not None and info.task == "images":
            metrics["top5_accuracy"] = sums.correct_in_top / sums.ranked
    elif counts_hits and weight and sums.scored:
        metrics["token_accuracy"] = (sums.shifted_correct_tokens if shifted else sums.correct_tokens) / weight
    return metrics, round(sums.samples)


def _evaluate_sources(
    mixture: MixtureBatches, measure: Callable[[Iterable[Any]], tuple[dict[str, float], int]]
) -> tuple[dict[str, float], int]:
    means: dict[str, float] = {}
    losses = {}
    samples = 0
    for source in mixture.sources:
        metrics, count = measure(source.batches)
        for name, value in metrics.items():
            means[name] = means.get(name, 0.0) + source.share * value
        losses[f"loss/{source.name}"] = metrics["loss"]
        samples += count
    return means | losses | {f"epochs/{source.name}": source.epochs for source in mixture.sources}, samples


def _sum_within_memory(
    sum_batch: Callable[[Any], _Sums], model: nn.Module, batch: Any, on_skip: Callable[[str], object] | None
) -> _Sums:
    """Evaluate a batch. If memory runs out, halve it recursively, then offload more weights as a last resort."""
    rows = count_samples(batch)
    is_divisible = (
        rows > 1 and isinstance(batch, dict) and all(isinstance(each, torch.Tensor) for each in batch.values())
    )
    try:
        return sum_batch(batch) if is_divisible else retry_with_streaming(model, partial(sum_batch, batch))
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        if not is_divisible:
            if on_skip is None:
                raise
            on_skip("Warning: a validation sample does not fit in memory, so the validation loss omits it.")
            return _Sums()
    gc.collect()
    halves = (_select_rows(batch, part) for part in (slice(rows // 2), slice(rows // 2, None)))
    return _Sums(
        *map(operator.add, *(_sum_within_memory(sum_batch, model, each, on_skip) for each in halves), strict=False)
    )


def _select_rows(batch: dict[str, torch.Tensor], rows: slice) -> dict[str, torch.Tensor]:
    """Return some of a batch's samples, without the padding that only the others need."""
    part = {name: value[rows] for name, value in batch.items()}
    if not is_token_batch(part) or "attention_mask" not in part:
        return part
    used = part["attention_mask"] != 0
    if part["labels"].shape == used.shape:
        used |= part["labels"] != IGNORED
    width = max(used.any(0).nonzero().flatten().tolist(), default=0) + 1
    return {name: each[:, :width].contiguous() if each.shape == used.shape else each for name, each in part.items()}


def _synchronized_batches(batches: Iterable[Any], mesh: Mesh | None) -> Iterator[tuple[Any, bool]]:
    """Yield (batch, whether it counts). Shards repeat batches so that all run the same collectives."""
    if mesh is None:
        yield from ((batch, True) for batch in batches)
        return
    for batch, own in repeat_last_batch(batches, mesh.group("shard")):
        yield batch, own and mesh.coordinate("context") == mesh.coordinate("tensor") == 0


def _on_user_default_device(batches: Iterable[Any]) -> Iterator[Any]:
    """Yield the batches, running the loader under the default device that the user's script set."""
    with script_default_device():
        iterator = iter(batches)
    while True:
        with script_default_device():
            batch = next(iterator, _END)
        if batch is _END:
            return
        yield batch


def _batch_sums(
    loss_fn: Callable[[Any, Any], Any], model: nn.Module, batch: Any, *, voted: bool, counts_hits: bool
) -> _Sums:
    """Return one batch's metric totals. `voted` skips the check for shifted labels, which is needed only once."""
    tokens, samples, labels = count_tokens(batch), count_samples(batch), find_labels(batch)
    with script_default_device():
        output = loss_fn(model, batch)
    if output is None:  # In a pipeline, only the last stage has an output.
        return _Sums()
    loss = float(find_loss(output))
    logits = (fields(output) or {}).get("logits", getattr(output, "logits", None))
    if isinstance(logits, LazyLogits) and logits.call.counted is None:
        logits = logits.materialize()
    hits = 0, 0, False
    if isinstance(logits, LazyLogits) and logits.call.counted is not None and logits.call.correct is not None:
        tokens, correct = int(logits.call.counted.sum()), int(logits.call.correct)
        hits = correct, correct, True
    elif not isinstance(logits, torch.Tensor):
        tokens = count_targets(batch)
    shifted, votes, accuracy = tokens, (False, False), (0, 0, 0, 0)
    if labels is not None and isinstance(logits, torch.Tensor) and not labels.is_floating_point():
        if labels.dim() == 2:
            shifted = int((labels[:, 1:] != IGNORED).sum())
            votes = (False, False) if voted else _vote_on_shift(logits, labels, loss)
            if counts_hits and logits.shape[:-1] == labels.shape:
                best = logits.argmax(-1)
                hits = int((best == labels).sum()), int((best[:, :-1] == labels[:, 1:]).sum()), True
        elif labels.dim() == 1 and logits.dim() == 2:
            accuracy = _count_correct(logits, labels)
    means = (loss * tokens if tokens else 0.0, tokens, loss * shifted if shifted else 0.0, shifted)
    return _Sums(*means, *votes, samples, *accuracy, *hits)


def _count_correct(logits: torch.Tensor, labels: torch.Tensor) -> tuple[int, int, int, int]:
    """Return `correct`, `classified`, `correct_in_top` and `ranked` of `_Sums`, for logits of [batch, classes]."""
    counted = labels != IGNORED
    correct = int((logits.argmax(-1) == labels)[counted].sum())
    classified = int(counted.sum())
    if logits.shape[-1] <= TOP_CLASSES:
        return correct, classified, 0, 0
    in_top = (logits.topk(TOP_CLASSES).indices == labels[:, None]).sum()
    return correct, classified, int(in_top), classified


def _vote_on_shift(logits: torch.Tensor, labels: torch.Tensor, loss: float) -> tuple[bool, bool]:
    """Determine whether the model shifts its labels, by recomputing the loss both ways.

    Args:
        logits: [rows, tokens, classes].
        labels: [rows, tokens].

    Returns:
        (shifted, unshifted). Both are False if the shapes do not allow the comparison.
    """
    if logits.dim() != 3 or logits.shape[:2] != labels.shape:
        return False, False
    outside = (labels < 0) | (labels >= logits.shape[-1])  # A custom model may use another ignore index.
    labels = labels.long().masked_fill(outside, IGNORED)
    errors: list[float] = []
    for scores, targets in ((logits[:, :-1], labels[:, 1:]), (logits, labels)):
        rows = [cross_entropy(a.float(), b, reduction="sum") for a, b in zip(scores, targets, strict=True)]
        errors.append(abs(float(sum(rows)) / max(1, int((targets != IGNORED).sum())) - loss))
    return errors[0] < errors[1], errors[1] <= errors[0]
