"""Decide which frozen layers of a run multiply in int8 (`precision.frozen`), and tell the user.

Each kind of device decides alone, since ranks exchange only the gradients of trained weights. The run folder stores the
chosen passes. A resumed run calibrates them again on the same initial model and sample, and so computes identically.
A pipeline stage calibrates its own layers, on the activations and gradients of one exact pass through all stages.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import math
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.cluster.allocator import return_free_pages, return_freed_memory
from trainingkit.cluster.machine import cpu_name, matmul_instructions
from trainingkit.config.compatibility import features_of
from trainingkit.config.recipe import Recipe
from trainingkit.config.rules import NO_INT8, Feature
from trainingkit.core.decisions import FROZEN_MATMULS
from trainingkit.core.errors import is_out_of_memory
from trainingkit.core.logging import Detail
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.device import is_gpu
from trainingkit.models import speedups
from trainingkit.models.forward_wrappers import Slot, preserved_wrapper, unwrap_forward, wrap_forward
from trainingkit.models.fused import FUSED, find_fusions
from trainingkit.models.streaming import CACHE_BYTES, WeightCache, retry_with_streaming, weight_stream
from trainingkit.parallel.activation_checkpointing import CheckpointedBlock, disable_kv_cache
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.precision.compute import DTYPES, ComputePrecision
from trainingkit.precision.int8 import (
    BACKWARD,
    FORWARD,
    REQUANTIZE_STEPS,
    InputQuantizer,
    Int8Matmul,
    matmul_shape,
    unsupported_reason,
)
from trainingkit.precision.int8_calibration import Pass, accurate_passes, calibrate
from trainingkit.trainer.batch import IGNORED, count_targets, to_device
from trainingkit.trainer.memory_model import int8_layers
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.tuning.block_trial import choose_by_block, trial_batch, trial_share
from trainingkit.trainer.tuning.compiling import format_features
from trainingkit.trainer.tuning.first_batch import FirstBatch, FirstBlock
from trainingkit.tuning import ChoiceCache, Winner

CHOICE = "int8 passes"
REQUANTIZATION_TRIALS = 2
MIN_WEIGHTS, MIN_SAMPLES = 50_000_000, 100
"""With fewer frozen weights in linear layers or fewer samples in the run, "auto" stays exact and measures nothing."""
FAST_INT8_INSTRUCTIONS = ("avx2", "avx_vnni", "avx512f", "avx512_vnni", "avx512_bf16")
"""int8 is the default if one of these is a CPU's newest extension. AMX also speeds up floats."""
CALIBRATION_SAMPLES, CALIBRATION_TOKENS = 4, 128
AMPLE_BYTES = 8
"""With less room per frozen weight, calibration uses activation checkpointing."""


class Int8Base:
    """The plan for a model's int8 layers. Create it before the weights are loaded, and call `install` afterwards.

    Args:
        room: The bytes that frozen weights may take, or None without a limit.
        pipeline: The pipeline of which `model` is a stage. All its ranks must then call `install`.

    Attributes:
        offloaded: The parameters that must be loaded with `load_within(..., offloaded=...)`.
    """

    def __init__(
        self,
        model: Any,
        recipe: Recipe,
        session: Session,
        corpus: Corpus,
        room: int | None,
        pipeline: Pipeline | None = None,
    ) -> None:
        self._pipeline, self._stages = pipeline, recipe.parallel.pipeline
        self._model, self._recipe, self._session, self._corpus = model, recipe, session, corpus
        self._is_forced = recipe.precision.frozen == "int8"
        self._layers = int8_layers(model, recipe, on_gpu=is_gpu(session.device))
        self._passes: list[Pass] = [
            (layer, direction)
            for layer in self._layers
            if not isinstance(layer, nn.Embedding)
            for direction in (FORWARD, BACKWARD)
        ]
        frozen = sum(each.numel() for each in model.parameters() if not each.requires_grad)
        self._room_per_weight = math.inf if room is None else room / max(1, frozen)
        self._choices = ChoiceCache(session.run.choices)
        device = "GPU" if is_gpu(session.device) else cpu_name()
        self._key = {"choice": CHOICE, "device": device, "case": f"{recipe.precision.frozen}, {len(self._passes)}"}
        if pipeline is not None:
            first_layer = next((name for name, each in model.named_modules() if each in self._layers[:1]), "")
            self._key["case"] += f", from {first_layer}"
        self._wanted, self._reason = self._plan() if self._is_forced or self._is_automatic() else (set(), "")
        self.offloaded: list[Tensor] = [layer.weight for layer in self._layers] if self._wanted else []

    def install(self) -> str | None:
        """Calibrate, enable int8 for the matmuls that are accurate enough, and return a message for the user."""
        stage_loss = self._make_stage_loss_fn()
        chosen, reason = self._calibrate(stage_loss) if self._wanted else (set(), self._reason)
        if not reason:
            return None
        self._session.record_decision(0, FROZEN_MATMULS, "int8" if chosen else "exact", reason)
        if not chosen:
            self._session.unused[speedups.INT8] = reason
            text = f"Frozen weights do not use int8: {reason}."
            return f"Note: {text}" if self._is_forced else Detail(text)
        where = " of this stage" * (self._pipeline is not None)
        forward = sum(direction == FORWARD for _, direction in chosen)
        return Detail(
            f"Frozen weights use int8 in {forward} of {len(self._passes) // 2} layers{where} forward and "
            f"{len(chosen) - forward} backward: {reason}. Evaluation and exports use the original weights. "
            "To train with those too, set precision.frozen=exact.",
            brief="Frozen weights use int8 for speed (precision.frozen=exact prevents that).",
        )

    def _make_stage_loss_fn(self) -> Callable[[], Tensor] | None:
        """Return this stage's calibration loss function, or None if no stage needs one; see `Pipeline.local_loss`."""
        session, pipeline = self._session, self._pipeline
        if pipeline is None or session.mesh is None or not session.mesh.sum_number(len(self._wanted), "pipeline"):
            return None
        compute = ComputePrecision(session.compute, session.device, self._model, weights=self._recipe.precision.weights)
        with _calibration_mode(pipeline, []), torch.random.fork_rng([]), compute.weights():
            torch.default_generator.manual_seed(0)
            return pipeline.local_loss(to_device(_calibration_batch(self._corpus), session.device), compute.forward)

    def _is_automatic(self) -> bool:
        """Return whether "auto" considers int8. Its quality was measured only on text decoders."""
        section, model = self._recipe.precision, self._model
        is_default = section.frozen == section.compute == "auto" and section.weights is None
        weights = self._stages * sum(map(_size, self._passes)) // 2
        if not is_default or is_gpu(self._session.device) or weights < MIN_WEIGHTS:
            return False
        return hasattr(model, "generate") and not model.config.is_encoder_decoder

    def _plan(self) -> tuple[set[Pass], str]:
        """Return which layers' forward and backward matmuls to calibrate for int8, and the reason."""
        recipe, session = self._recipe, self._session
        used = features_of(recipe, session.world_size) | format_features(recipe, session)
        if not used.isdisjoint(NO_INT8.others):  # The rule has its own notice.
            return set(), ""
        if reason := self._obstacle():
            return set(), reason
        if (stored := self._stored_passes()) is not None and session.attempt > 1:
            return stored, "chosen when the run started"
        if self._is_forced:
            return set(self._passes), "set in the recipe"
        reason = self._automatic_obstacle(used)
        wanted, reason = (set(), reason) if reason else self._faster_passes()
        return wanted or self._store(wanted), reason

    def _obstacle(self) -> str | None:
        if self._pipeline is not None and len(self._pipeline.stages) > 1:
            return "a pipeline needs the schedule '1f1b'"
        if self._pipeline is not None and any(layer.weight.is_meta for layer in self._layers):
            return "this stage borrows its embedding (parallel.tied_rows), so it cannot calibrate alone"
        if not self._passes:
            return "the model has no frozen pretrained linear layers"
        return unsupported_reason(self._session.device)

    def _automatic_obstacle(self, used: Collection[Feature]) -> str | None:
        recipe = self._recipe
        samples = (recipe.run.steps or 0) * recipe.samples_per_step(self._session.data_ranks)
        obstacles = {
            "run.deterministic rules out a choice by timing": recipe.run.deterministic,
            "the model is compiled instead": Feature.COMPILE in used,
            "calibration could exceed memory.budget": Feature.BUDGET in used,
            "DoRA reads the original weights in every pass": any(
                getattr(each, "lora_variant", None) for each in self._model.modules()
            ),
            "streamed weights would be quantized again for every pass": self._room_per_weight < CACHE_BYTES,
            "the original weights would need a temporary file": not all(
                getattr(each.weight, "stored_dtype", None) in DTYPES.values() for each in self._layers
            ),
            "the run is too short to repay calibration": samples < MIN_SAMPLES,
        }
        return next((reason for reason, applies in obstacles.items() if applies), None)

    def _faster_passes(self) -> tuple[set[Pass], str]:
        """Return all passes if int8 is faster here, or else none. Pipeline stages lack the inputs for a trial."""
        block = FirstBlock(self._recipe, self._session, self._model, trial_batch(self._corpus))
        ranks = self._session.data_ranks
        share = trial_share(self._corpus, block.batch, self._recipe.samples_per_step(ranks) / ranks)
        winner = _choose_matmuls(block, share, is_timed=self._pipeline is None and bool(block.blocks))
        del block
        gc.collect()  # The copy is a reference cycle, and the weights are about to fill the memory.
        is_int8 = winner.taken == "int8"
        reason = f"it is {'usually' if is_int8 else 'rarely'} faster with this CPU's instruction set"
        if winner.instead_of:
            speedup = winner.speedup if is_int8 else 1 / winner.speedup
            reason = f"a block ran at {speedup:.1f} times the speed of {self._session.compute}"
        return set(self._passes if is_int8 else ()), reason

    def _calibrate(self, stage_loss: Callable[[], Tensor] | None) -> tuple[set[Pass], str]:
        """Enable int8 for the passes that are accurate enough, and load the weights of layers that use no int8."""
        model, stream = self._model, weight_stream(self._model)
        assert stream is not None
        caches = {layer: stream.cache_of(layer.weight) for layer, _ in self._passes}
        matmuls = {layer: Int8Matmul(layer, cache) for layer, cache in caches.items() if cache is not None}
        for layer, matmul in matmuls.items():
            wrap_forward(layer, Slot.FROZEN_MATMUL, matmul)
        first = FirstBatch(self._recipe, self._session, model, _calibration_batch(self._corpus))
        if stage_loss is not None:
            first = _StageBatch(first.recipe, first.session, model, first.batch, stage_loss)
        targets = self._stages * count_targets(first.batch)  # The stages share the limit on the loss's increase.
        measure = partial(calibrate, matmuls, self._wanted, first.step, targets)
        is_tight = self._room_per_weight < AMPLE_BYTES
        try:
            with (
                _calibration_mode(self._pipeline or model, first.blocks if is_tight else []),
                _trimming_heap(matmuls if is_tight else ()),
            ):
                errors, failure = retry_with_streaming(model, measure), "its error is too large"
        except (RuntimeError, MemoryError) as error:
            errors, failure = {}, f"calibration failed ({'out of memory' if is_out_of_memory(error) else error})"
            first.clean_up_failed_step()
        chosen = self._store(accurate_passes(errors)) & errors.keys()
        for layer, matmul in matmuls.items():
            for direction in matmul.passes:
                if (layer, direction) not in chosen:
                    matmul.disable(direction)
            if not chosen:
                unwrap_forward(layer, Slot.FROZEN_MATMUL)
        in_int8 = {layer.weight for layer, _ in chosen}
        exact = [each for each in self.offloaded if each not in in_int8]
        retry_with_streaming(model, partial(stream.restore, exact, compact=bool(chosen)))
        if is_tight and not is_gpu(self._session.device):
            return_freed_memory()
        return_free_pages()
        return chosen, self._reason if chosen else failure

    def _stored_passes(self) -> set[Pass] | None:
        winner = self._choices.find(self._key)
        return winner and {each for each, bit in zip(self._passes, winner.taken, strict=False) if bit == "1"}

    def _store(self, chosen: set[Pass]) -> set[Pass]:
        """Save and return the matmuls chosen for int8. A choice saved earlier or by another rank takes precedence."""
        with self._choices.measurement_lock():
            if (stored := self._stored_passes()) is not None:
                return stored
            self._choices.keep(self._key, Winner(CHOICE, "".join(str(int(each in chosen)) for each in self._passes)))
        return chosen


@dataclass(frozen=True)
class _StageBatch(FirstBatch):
    stage_loss: Callable[[], Tensor]

    def _loss(self) -> Tensor:
        return self.stage_loss()


def _choose_matmuls(block: FirstBlock, share: float, *, is_timed: bool) -> Winner:
    """Choose "int8" or "exact" by this CPU's instructions, unless a fused copy of a block shows otherwise.

    Args:
        share: The block's batch as a fraction of a worker's step. It bears that much of the requantization.
    """
    is_favored = any(each in FAST_INT8_INSTRUCTIONS for each in matmul_instructions()[-1:])
    default, alternative = ("int8", "exact") if is_favored else ("exact", "int8")

    @functools.cache
    def prepare() -> dict[nn.Module, Int8Matmul]:
        module = block.trial_module.train()
        for fusion in find_fusions(module):
            fusion.install(FUSED)
        layers: list[Any] = [each for each in module.modules() if type(each).__name__ in ("Linear", "Conv1D")]
        frozen = [each for each in layers if not (hasattr(each, "base_layer") or each.weight.requires_grad)]
        return {layer: _uncalibrated_matmul(layer) for layer in frozen}

    def install(option: str) -> None:
        for layer, matmul in prepare().items():
            if option == "int8":
                wrap_forward(layer, Slot.FROZEN_MATMUL, matmul)
            else:
                unwrap_forward(layer, Slot.FROZEN_MATMUL)

    @functools.cache
    def fixed_s(option: str) -> float:
        return share * _time_requantization(prepare().values()) if option == "int8" else 0.0

    if not is_timed:
        return Winner(CHOICE, default)
    case = f"about 2^{round(math.log2(share))} of a step"
    return choose_by_block(block, CHOICE, default, alternative, install, case, fixed_s)


def _time_requantization(matmuls: Collection[Int8Matmul]) -> float:
    """Return the mean CPU seconds per step in which these layers quantize their weights again."""
    period = max(REQUANTIZE_STEPS.values())
    cycles_s = []
    for first in range(1, REQUANTIZATION_TRIALS * period, period):
        began_s = time.thread_time()
        for step, matmul in itertools.product(range(first, first + period), matmuls):
            matmul.begin_step(step)
        cycles_s.append(time.thread_time() - began_s)
    return min(cycles_s) / period


def _uncalibrated_matmul(layer: nn.Module) -> Int8Matmul:
    matmul = Int8Matmul(layer, WeightCache())
    for direction, width in zip((BACKWARD, FORWARD), matmul_shape(layer), strict=True):
        matmul.enable(direction, InputQuantizer(torch.ones(width)), matmul.read_weight())
    return matmul


def _size(each: Pass) -> int:
    outputs, inputs = matmul_shape(each[0])
    return outputs * inputs


@contextlib.contextmanager
def _calibration_mode(model: nn.Module, checkpointed: list[nn.Module]) -> Iterator[None]:
    """Temporarily put the model in evaluation mode, without a KV cache and with these blocks checkpointed."""
    with contextlib.ExitStack() as undo:
        for module in model.modules():
            undo.callback(setattr, module, "training", module.training)
        undo.callback(disable_kv_cache(model.eval()))
        for block in checkpointed:
            undo.enter_context(preserved_wrapper(block, Slot.CHECKPOINTING))
            wrap_forward(block, Slot.CHECKPOINTING, CheckpointedBlock(block))
        yield


@contextlib.contextmanager
def _trimming_heap(layers: Collection[nn.Module]) -> Iterator[None]:
    """Release free pages before each layer runs. Calibration leaves holes about as large as the int8 weights."""
    with contextlib.ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_pre_hook(lambda *_: return_free_pages()))
        yield


def _calibration_batch(corpus: Corpus) -> Any:
    """Return the first few samples if they are short, and otherwise the one with the most labels.

    A long text keeps its start, whose activations are the largest, and the tokens before its last label.
    """
    batch = next(eval_batches(corpus.train, CALIBRATION_SAMPLES, limit=CALIBRATION_SAMPLES))
    if "input_ids" in batch and batch["input_ids"].numel() <= CALIBRATION_TOKENS:
        return batch
    batch = max(eval_batches(corpus.train, 1, limit=CALIBRATION_SAMPLES), key=count_targets)
    if "input_ids" not in batch or (shape := batch["input_ids"].shape)[-1] <= CALIBRATION_TOKENS:
        return batch
    by_token = {name: each for name, each in batch.items() if isinstance(each, Tensor) and each.shape == shape}
    labeled = (by_token.get("labels", batch["input_ids"])[0] != IGNORED).nonzero()
    end = max([CALIBRATION_TOKENS, *(labeled[-1:, 0] + 1).tolist()])
    kept = torch.arange(CALIBRATION_TOKENS)
    kept[CALIBRATION_TOKENS // 2 :] += end - CALIBRATION_TOKENS
    return {**batch, **{name: each[:, kept] for name, each in by_token.items()}}
