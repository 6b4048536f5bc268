"""Slice a collated micro-batch by samples, and find out whether the parts' gradients add up to the whole's.

A loss is separable if it is a sum over samples, divided by a constant or by a count that the batch shows. A rule names
that count. The check compares the gradient of some samples with those of two parts, under every rule.
"""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat import trainer as private
from trainingkit.core.errors import TrainingKitError, is_out_of_memory
from trainingkit.core.logging import LOG
from trainingkit.integrations.unchanged.batches import MicroBatch
from trainingkit.integrations.unchanged.probing import rounding_tolerance, sample_gradient, without_noise
from trainingkit.integrations.unchanged.state import diverted_metrics, preserved_attributes
from trainingkit.trainer.batch import IGNORED
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.rng import preserved_random_state

WHOLE, SUM, SAMPLES, NEXT_LABELS = "whole", "sum", "samples", "labels after the first"
"""The rules for weighting a part. Any other rule is the name of the labels or the mask whose entries it counts."""
PAIRED_TRAINERS = {"DPOTrainer", "RewardTrainer"}
"""Their batches hold all chosen rows, followed by all rejected rows."""
SPLIT_TRAINERS = {*PAIRED_TRAINERS, "SFTTrainer", "GRPOTrainer", "RLOOTrainer"}
TOKEN_METRICS = ("entropy", "mean_token_accuracy", "logits/", "kl", "clip_ratio/", "cispo_clip_ratio")
MAX_CLASSES = 64


def is_library_code(code: Any) -> bool:
    """Return whether a class or function comes from one of the libraries, as opposed to the script."""
    return str(getattr(code, "__module__", "")).partition(".")[0] in (
        "torch",
        "transformers",
        "trl",
        "peft",
        "bitsandbytes",
    )


class Samples:
    """A micro-batch as a sequence of samples. One whose layout is unknown counts as a single sample.

    Attributes:
        counts: Each sample's part of the loss's denominator, by rule.
        costs: Each sample's number of tokens, or 1.
        width: The padded number of tokens per sample, or 1.
    """

    def __init__(self, trainer: Any, batch: MicroBatch) -> None:
        self.batch = batch
        fields = dict(batch.inputs) if isinstance(batch.inputs, Mapping) else {}
        self._sliced = {
            name: each for name, each in fields.items() if isinstance(each, list) or getattr(each, "ndim", 0)
        }
        self._rows_per_sample = 2 if private.trl_names(trainer) & PAIRED_TRAINERS else 1
        lengths = set(map(len, self._sliced.values()))
        self.size = max(lengths, default=0) // self._rows_per_sample
        is_nested = any(isinstance(each, Mapping | tuple) for each in fields.values())
        if is_nested or not self.size or not lengths <= {self.size, self.size * self._rows_per_sample}:
            self.size, self._sliced = 1, {}
        self._tensors = {name: each for name, each in self._sliced.items() if isinstance(each, Tensor)}
        self._marks = {name: each != 0 for name, each in self._tensors.items() if name.endswith("mask")}
        if (labels := self._tensors.get("labels")) is not None and not labels.is_floating_point():
            self._marks["labels"] = labels != IGNORED
            if labels.dim() == 2:
                self._marks[NEXT_LABELS] = labels[:, 1:] != IGNORED
        self._row_counts = {name: each.reshape(len(each), -1).sum(1).cpu() for name, each in self._marks.items()}
        self.counts: dict[str, list[int]] = {SAMPLES: [1] * self.size}
        self.counts |= {name: each.view(-1, self.size).sum(0).tolist() for name, each in self._row_counts.items()}
        masks = ["attention_mask"] if "attention_mask" in self.counts else ["prompt_mask", "completion_mask"]
        masks = [name for name in masks if name in self.counts]
        self.costs = [max(1, sum(self.counts[name][index] for name in masks)) for index in range(self.size)]
        self.width = max(1, sum(self._marks[name].numel() // self.size for name in masks))

    def select(self, indices: Sequence[int]) -> MicroBatch:
        """Return a micro-batch of these samples, with the same padding. The loss may pop or overwrite its fields."""
        if not isinstance(self.batch.inputs, Mapping):
            return self.batch
        inputs: Any = copy.copy(self.batch.inputs)
        for name, values in self._sliced.items():
            rows = [start + index for start in range(0, len(values), self.size) for index in indices]
            inputs[name] = [values[row] for row in rows] if isinstance(values, list) else values[rows]
        return self.batch._replace(inputs=inputs)

    def weight(self, rule: str, part: Sequence[int], whole: Sequence[int] | None = None) -> float:
        """Return the factor with which a part's loss enters that of `whole`, by default the micro-batch."""
        if rule in (WHOLE, SUM) or len(part) == self.size:
            return 1.0
        counts = self.counts[rule]
        return sum(counts[each] for each in part) / max(1, sum(counts[each] for each in whole or range(self.size)))

    def metric_weight(self, name: str, part: Sequence[int]) -> int:
        """Return the number of tokens or samples in a part over which TRL averages a metric."""
        rows = self._row_counts.get("completion_mask", self._row_counts.get(NEXT_LABELS))
        if rows is None or not name.startswith(TOKEN_METRICS):
            return len(part)
        sides = rows.view(-1, self.size)[:, list(part)].sum(1)
        if name.endswith(("chosen", "accuracy")):
            return int(sides[0])
        return int(sides[-1] if name.endswith("rejected") else sides.sum())

    def by_length(self) -> list[int]:
        """Return the samples that can have a gradient, the shortest first."""
        labels, advantages = self.counts.get("labels", self.counts[SAMPLES]), self._tensors.get("advantages")
        useful = [each for each in range(self.size) if labels[each] and (advantages is None or advantages[each].any())]
        return sorted(useful, key=self.costs.__getitem__)

    def varying_values(self) -> set[tuple[str, int]]:
        """Return the classes and other per-sample values that vary here, since a loss may weight samples by them."""
        features = set()
        for name, values in self._tensors.items():
            if (values.dim() == 1 or name == "labels") and len(unique := values[values != IGNORED].unique()) > 1:
                are_classes = not values.is_floating_point() and unique.max() < MAX_CLASSES
                features |= {(name, each) for each in (unique.tolist() if are_classes else [0])}
        return features


class Splitter:
    """Finds the rule for splitting a micro-batch, by running `backward`, the script's own pass, when it has to.

    A library's loss is checked once, on two samples. A script's own loss is checked on a whole micro-batch, and again
    for new classes and at doubling intervals, because it may couple samples only on some data or later in training.

    Attributes:
        obstacle: Why micro-batches stay whole, or "".
        is_stateful: Whether a pass changes the result of the next one, so that one worker must run all of them.
    """

    def __init__(self, trainer: Any, backward: Callable[[MicroBatch], Tensor]) -> None:
        self._trainer, self._backward = trainer, backward
        modules = list(trainer.model.modules())
        code = [
            *map(type, modules),
            *(getattr(trainer, name) for name in private.LOSS_METHODS if hasattr(trainer, name)),
        ]
        self._is_custom = trainer.compute_loss_func is not None or not all(map(is_library_code, code))
        patches = [each for name, each in vars(trainer.model).items() if "forward" in name or "loss" in name]
        self._is_custom |= any(getattr(each, "__module__", "") == "__main__" for each in patches)
        self.has_batch_norm = any("BatchNorm" in type(each).__name__ and hasattr(each, "momentum") for each in modules)
        self.obstacle, self.is_stateful = self._known_obstacle(), False
        self._rules: list[str] = []
        self._varying_values: set[tuple[str, int]] = set()
        self._checked_step = 0
        self._max_samples: int | None = None

    def _known_obstacle(self) -> str:
        """Name a coupling that may be too weak at the start for the check to see."""
        trainer = self._trainer
        routes = getattr(getattr(trainer.model, "config", None), "output_router_logits", False)
        if self.has_batch_norm:
            return "BatchNorm couples their samples"
        if routes or getattr(trainer, "aux_loss_enabled", False):
            return "the router's loss couples their samples"
        losses = getattr(trainer.args, "loss_type", "")
        if isinstance(losses, list) and len(losses) > 1 and "sft" in losses:
            return "the parts of a mean over pairs and a mean over tokens do not add up"
        uses_entropy = getattr(trainer.args, "entropy_coef", 0) or getattr(trainer.args, "top_entropy_quantile", 1) < 1
        if "aot" in str(losses) or uses_entropy:
            return "the loss couples their samples"
        unknown = private.trl_names(trainer) - SPLIT_TRAINERS
        return f"the loss of {min(unknown)} may couple their samples" if unknown else ""

    def rule(self, samples: Samples) -> str:
        """Return how the parts of this micro-batch are weighted, or `WHOLE`. This may clear the gradients."""
        step = self._trainer.state.global_step + 1
        if self._is_custom and not self._checked_step:
            self._checked_step = step
            self._run_check(self._check_state, samples)
        if self.obstacle or samples.size == 1:
            return WHOLE
        varying_values = samples.varying_values() if self._is_custom else set()
        is_due = self._is_custom and (step >= 2 * self._checked_step or not varying_values <= self._varying_values)
        if is_due or not self._rules_agree(samples):
            if not self._run_check(self._check_rules, samples):
                return WHOLE
            self._checked_step, self._varying_values = step, self._varying_values | varying_values
        return self._rules[0] if self._rules_agree(samples) else WHOLE

    def probe(self, samples: Samples, max_samples: int) -> Tensor:
        """Run the script's pass on a few short samples of unequal length, with no effect except on the gradients."""
        order = samples.by_length()
        distinct = {samples.costs[each]: each for each in order}
        chosen = list(dict.fromkeys([*distinct.values(), *order, *range(samples.size)]))[:max_samples]
        with self._without_side_effects():
            return self._backward(_trim_padding(samples.select(chosen)))

    def _rules_agree(self, samples: Samples) -> bool:
        if not set(self._rules) <= {SUM, *samples.counts}:
            return False
        return len({tuple(samples.weight(rule, [each]) for each in range(samples.size)) for rule in self._rules}) == 1

    def _run_check(self, check: Callable[[Samples], bool], samples: Samples) -> bool:
        """Run a check, with fewer samples if it runs out of memory, and return whether it was conclusive."""
        models = [each for each in (self._trainer.model, getattr(self._trainer, "ref_model", None)) if each is not None]
        while True:
            try:
                with (
                    self._without_side_effects(),
                    without_noise(models, self._trainer.args.device, in_fp32=self._is_fp32),
                ):
                    return check(samples)
            except TrainingKitError:
                raise
            except Exception as error:  # A loss that expects whole batches can raise anything.
                LOG.info("The check for a separable loss failed.", exc_info=True)
                if not is_out_of_memory(error):
                    self.obstacle = f"a part of one raised {type(error).__name__}"
                    return False
                if self._max_samples == 2:
                    return False
                self._max_samples = max(2, (self._max_samples or samples.size) // 2)
            finally:
                self._trainer.model.zero_grad()

    @property
    def _is_fp32(self) -> bool:
        return all(each.element_size() >= 4 for each in self._trainer.model.parameters())

    @property
    def _tolerance(self) -> float:
        """The allowed error. It is tighter for an unknown loss, since a false alarm costs only speed."""
        return rounding_tolerance(self._trainer.args.device, in_fp32=self._is_fp32) / (5 if self._is_custom else 1)

    def _check_state(self, samples: Samples) -> bool:
        first, second = (self._gradient(samples, range(min(2, samples.size))) for _ in range(2))
        if second.dist(first) > self._tolerance * first.norm():
            self.is_stateful, self.obstacle = True, "the loss depends on earlier passes"
        return True

    def _check_rules(self, samples: Samples) -> bool:
        rules = [rule for rule in (SUM, *samples.counts) if rule in self._rules or not self._rules]
        if len(order := samples.by_length()) < 2:
            return False
        if self._is_custom:
            whole = list(dict.fromkeys([*order, *range(samples.size)]))[: self._max_samples]
        else:  # Use the shortest pair that tells most rules apart.
            pairs = [[order[0], other] for other in order[1:]]
            digits = 6 if self._is_fp32 else 1
            whole = max(
                pairs, key=lambda pair: len({round(samples.weight(each, pair[:1], pair), digits) for each in rules})
            )
        parts = whole[:1], whole[1:]
        expected, first, rest = (self._gradient(samples, each) for each in (whole, *parts))
        if not (0 < expected.norm() < math.inf):
            return False
        errors = {}
        for rule in rules:
            combined = samples.weight(rule, parts[0], whole) * first + samples.weight(rule, parts[1], whole) * rest
            errors[rule] = float((combined.dist(expected) / expected.norm()).nan_to_num(math.inf))
        limit = min(self._tolerance, 2 * min(errors.values(), default=0) + 1e-6)
        self._rules = sorted((rule for rule in rules if errors[rule] <= limit), key=errors.__getitem__)
        LOG.info("The errors of a split micro-batch, by rule: %s", errors)
        if not self._rules:
            self.obstacle = "the gradients of their parts do not add up to that of the whole"
        return True

    def _gradient(self, samples: Samples, indices: Sequence[int]) -> Tensor:
        model: nn.Module = self._trainer.model
        model.zero_grad()
        with preserved_random_state():
            self._backward(samples.select(indices))
        return torch.cat([sample_gradient(each) for each in model.parameters() if each.requires_grad])

    @contextlib.contextmanager
    def _without_side_effects(self) -> Iterator[None]:
        trainer, buffers = self._trainer, ModelBuffers(self._trainer.model, None)
        buffers.back_up()
        with contextlib.ExitStack() as undo, preserved_random_state():
            undo.callback(buffers.restore)
            for owner in (trainer, *(each for each in trainer.model.modules() if not is_library_code(type(each)))):
                undo.enter_context(preserved_attributes(owner))
            undo.enter_context(diverted_metrics(trainer))
            undo.enter_context(private.replaced(trainer, "log", lambda *_, **__: None))
            undo.enter_context(private.replaced(trainer.accelerator, "scaler", None))
            yield


def _trim_padding(batch: MicroBatch) -> MicroBatch:
    """Cut the trailing columns that hold only padding, except one, which shows whether the loss reads padding."""
    mask = batch.inputs.get("attention_mask") if isinstance(batch.inputs, Mapping) else None
    if isinstance(mask, Tensor) and mask.dim() == 2 and mask.any() and "input_ids" in batch.inputs:
        length = int(mask.any(0).nonzero()[-1]) + 2
        inputs: Any = batch.inputs
        for name, values in list(inputs.items()):
            if isinstance(values, Tensor) and values.shape[:2] == mask.shape:
                inputs[name] = values[:, :length].contiguous()
    return batch
