"""Apply `batch.packing` and `run.fused_kernels` to a model, and tell the user what took effect.

Each rank checks the model on its own device, so hosts may compute in different forms. The results agree up to rounding.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import importlib.util
from collections.abc import Iterator
from functools import partial
from typing import Any, cast

import torch
from torch import nn

from trainingkit.cluster.machine import describe_versions
from trainingkit.cluster.messages import all_gather_json
from trainingkit.compat.modules import is_compile_wrapper
from trainingkit.config.compatibility import checkpointing_mode, features_of
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.rules import Feature
from trainingkit.core.errors import is_out_of_memory
from trainingkit.core.logging import LOG
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.device import disable_cudnn_attention, empty_cache, is_gpu
from trainingkit.models.attention import PORTABLE_ATTENTION
from trainingkit.models.forward_wrappers import Slot, is_wrapped
from trainingkit.models.fused import COMPILED, FUSED, REFERENCE, Fusion, find_fusions, random_tensor
from trainingkit.models.packing import Form, PackingResult, is_token_batch, remove_padding
from trainingkit.models.packing.attention import use_packed_sdpa
from trainingkit.models.packing.documents import attend_within_documents, document_attention
from trainingkit.models.packing.tiled import find_tiled_attention
from trainingkit.models.proxy_weights import stand_in_weights
from trainingkit.models.speedups import FP16_LINEAR, FUSED_KERNELS, GATED_MLP, LORA, MERGED, PACKING
from trainingkit.parallel.blocks import forward_hooks, model_blocks, outline_model, without_side_effects
from trainingkit.parallel.micro_batches import MAX_ROW_TOKENS, BatchDivider
from trainingkit.parallel.stage import has_router_loss
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.override import weights_in_fp32
from trainingkit.trainer.batch import to_device
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.tuning.block_trial import choose_by_block, trial_batch
from trainingkit.trainer.tuning.compiling import format_features, install_fusion, missing_compiler
from trainingkit.trainer.tuning.compute_dtype import uses_tiled_bf16_attention
from trainingkit.trainer.tuning.first_batch import LoadedBlock
from trainingkit.tuning import (
    MIN_GAIN,
    Choice,
    ChoiceCache,
    Tuner,
    Winner,
    describe_environment,
    max_relative_error,
    users_cache,
)

PACKED_NOTE = "Samples are packed without padding; a check against separate samples passed."
TOLERANCE = {"fp32": 1e-4, "bf16": 3e-2, "fp16": 5e-3}
"""The relative error of a fused layer's output and gradients that rounding can explain."""
MIN_TIMED_PARAMETERS = 10_000_000
"""The layers of smaller models are too quick to time, so their kernels are only verified."""
CHECKED_TOKENS, CPU_TIMED_TOKENS, GPU_TIMED_TOKENS = 8, 96, 4096
MIN_GPU_TIMED_TOKENS = 1024
"""The size of the trial on a nearly full GPU. A shorter one would time only the launches of kernels."""
CPU_MIN_GAIN, GPU_MIN_GAIN = 0.5, 0.1
"""How much faster another implementation must be to replace the fused one, which saves memory.

A CPU's trial is short so that training starts soon. It fits in the cache, where fewer passes over memory gain nothing.
"""


def wants_fused_kernels(config: KitConfig) -> bool:
    """Return whether `run.fused_kernels` applies. "auto" covers the models that transformers loads."""
    is_checkpoint = isinstance(config, Recipe) and config.model.get("kind") == "hf"
    return config.run.fused_kernels == "on" or (config.run.fused_kernels == "auto" and is_checkpoint)


def apply_packing(
    model: nn.Module, recipe: Recipe, corpus: Corpus, device: torch.device, *, unused: dict[str, str] | None = None
) -> str | None:
    """Make the model skip padding if its data has any, and return a line for the user. A mesh needs `pack_for_mesh`.

    Args:
        unused: Receives the reason if samples are not packed; see `Session.unused`.
    """
    unused = {} if unused is None else unused
    if (batch := _prepare_packing(model, recipe, corpus, device, unused)) is None:
        return separate_documents(model, recipe, corpus, device)
    result = _remove_padding(model, recipe, to_device(batch, device))
    if result.form is Form.PADDED:
        return _padding_note(result.reason, unused)
    return _sorting_note(result.reason, unused) if result.form is Form.SORTED else PACKED_NOTE


def pack_for_mesh(
    model: nn.Module, recipe: Recipe, corpus: Corpus, session: Session
) -> tuple[BatchDivider | None, str | None]:
    """Enable sequence packing before the model is split, without reading deferred weights. All ranks call this.

    Returns:
        What divides a pipeline's batches, and a line for the user.
    """
    section, is_pipeline = recipe.parallel, recipe.parallel.pipeline > 1
    unused = session.unused
    batch = _prepare_packing(model, recipe, corpus, session.device, unused)
    with stand_in_weights(model):
        note = separate_documents(model, recipe, corpus, session.device)
    if is_pipeline and not recipe.has_flexible_stages:
        reason = "a pipeline packs only with model.kind = 'hf'"
        return None, note if batch is None else _padding_note(reason, unused)
    count, outline = section.micro_batches, outline_model(model)
    divider = partial(BatchDivider, section.pipeline, count, max(1, MAX_ROW_TOKENS // (corpus.info.seq_len or 1)))
    if batch is None:
        return divider(by_length=False), note
    obstacle = ""
    if is_pipeline and outline is not None and has_router_loss(model, outline):
        obstacle = "its load-balancing loss spans the stages"
    with stand_in_weights(model):
        if is_pipeline and not _passes_token_states(model, batch):
            reason = "the blocks do not pass on one hidden state per token"
            return divider(by_length=False), _padding_note(reason, unused)
        result = _remove_padding(model, recipe, batch, obstacle)
    form, reason = result.form, result.reason
    group = session.control_group if section.replica_ranks > section.shard else None  # Such ranks share their batches.
    if group and len(set(all_gather_json(form.value, group))) > 1:
        form, reason = Form.PADDED, "the check gave different results on the ranks"
    if result.remover is not None and form in (Form.SHARED, Form.PACKED):
        result.remover.varlen.verify(session.device)
        return divider(by_length=True), PACKED_NOTE
    if result.remover is not None:  # Sorted groups would call the blocks a different number of times on each rank.
        result.remover.remove()
    if is_pipeline:
        return divider(by_length=True), _sorting_note(reason, unused)
    return divider(by_length=True), _padding_note(reason or "a sharded model cannot sort samples", unused)


def separate_documents(model: nn.Module, recipe: Recipe, corpus: Corpus, device: torch.device) -> str | None:
    """Keep attention within documents if the data asks for that. Return a line for the user if the model cannot."""
    end_id = corpus.info.document_end_id
    if end_id is None or document_attention(model):
        return None
    attention = getattr(recipe.model_section(), "attn_implementation", None)
    if not _is_transformers_model(model) or not cast(Any, model).can_generate():
        reason = "it is not a causal model of transformers"
    elif attention not in (None, *PORTABLE_ATTENTION):
        reason = f"model.attn_implementation is {attention}"
    else:
        reason = attend_within_documents(model, end_id, corpus.info.seq_len or 0, in_fp32=partial(_in_fp32, model))
    if (documents := document_attention(model)) is None:
        return f"Note: the model sees across the documents of a sample, despite data.document_attention: {reason}."
    disable_cudnn_attention(device)
    documents.varlen.verify(device)
    return None


def _prepare_packing(
    model: nn.Module, recipe: Recipe, corpus: Corpus, device: torch.device, unused: dict[str, str]
) -> Any:
    """Return a batch for the check of packing, or None if there is no padding to remove."""
    is_supported = _is_transformers_model(model)
    if recipe.batch.packing == "off" or not is_supported:
        unused[PACKING] = "batch.packing is 'off'" if is_supported else "it needs a transformers model"
        return None
    batch = next(eval_batches(corpus.train, 2, limit=2))
    if "input_ids" not in batch or not (corpus.info.variable_length or "attention_mask" in batch):
        unused[PACKING] = "the samples have no padding"
        return None
    disable_cudnn_attention(device)
    return batch


def _remove_padding(model: nn.Module, recipe: Recipe, batch: Any, obstacle: str = "") -> PackingResult:
    attention = getattr(recipe.model_section(), "attn_implementation", None)
    reason = obstacle if attention in (None, *PORTABLE_ATTENTION) else f"model.attn_implementation is {attention}"
    sort_only = recipe.batch.packing == "sort" or bool(reason)
    result = remove_padding(model, batch, sort_only=sort_only, in_fp32=partial(_in_fp32, model))
    return dataclasses.replace(result, reason=reason) if reason and result.form is Form.SORTED else result


def _passes_token_states(model: nn.Module, batch: Any) -> bool:
    """Return whether each block returns [samples, tokens, ...], so that a stage can predict what it will receive."""
    if not is_token_batch(batch) or getattr(model.config, "is_encoder_decoder", False):
        return False
    tokens, outputs = batch["input_ids"][:, : CHECKED_TOKENS - 1], []  # An odd length reveals padding in the model.
    blocks = model_blocks(model, outline_model(model))
    with without_side_effects(model), forward_hooks(blocks, lambda *call: outputs.append(call[2])):
        model(input_ids=tokens.contiguous())
    return all(torch.is_tensor(each) and each.dim() > 2 and each.shape[:2] == tokens.shape for each in outputs)


def _padding_note(reason: str, unused: dict[str, str]) -> str:
    unused[PACKING] = reason
    return f"Note: batch.packing is not used, so padding is computed: {reason}."


def _sorting_note(reason: str, unused: dict[str, str]) -> str:
    unused[PACKING] = reason or "batch.packing is 'sort'"
    return "Samples are sorted by length to avoid padding." + f" The model cannot pack them: {reason}." * bool(reason)


def apply_fused_kernels(
    model: nn.Module, config: KitConfig, session: Session, corpus: Corpus | None = None
) -> str | None:
    """Install the fused layers that match the model's own and are not slower, and return a line for the user.

    Args:
        corpus: The data on which a CPU times a real block, or None under model parallelism or `attach`.
    """
    if not wants_fused_kernels(config):
        is_off = config.run.fused_kernels == "off"
        session.unused[FUSED_KERNELS] = "run.fused_kernels is 'off'" if is_off else "'auto' needs model.kind = 'hf'"
        return None
    if any(map(is_compile_wrapper, model.modules())):
        obstacle = "torch.compile fuses the blocks instead"
        session.unused[FUSED_KERNELS] = obstacle
        return f"Note: the layers do not use run.fused_kernels: {obstacle}."
    chooser = KernelChooser(model, config, session, corpus)
    fusions = find_fusions(model, in_fp16=session.compute == "fp16")
    has_layer_formats = bool(format_features(config, session)) and config.precision.compute == "auto"
    has_layer_formats |= Feature.FP8 in features_of(config, 1)
    if has_layer_formats:  # Those layers replace the matmuls.
        linear = [fusion.name for fusion in fusions if fusion.name in (LORA, MERGED, GATED_MLP, FP16_LINEAR)]
        fusions = [fusion for fusion in fusions if fusion.name not in linear]
        session.unused.update(dict.fromkeys(linear, "each linear layer has its own number format"))
    tiles_fp32 = chooser.is_timed and session.compute == "fp32"
    tiles_bf16 = session.compute == "bf16" and corpus is not None and uses_tiled_bf16_attention(config, session)
    may_tile = checkpointing_mode(config) != "selective"  # That would save the scores of every tile.
    if may_tile and tiles_bf16 and not _is_compiled(model):  # Our attention function would split the compiled graph.
        use_packed_sdpa(model)
    if may_tile and (tiles_bf16 or (tiles_fp32 and not is_gpu(session.device))):
        fusions += find_tiled_attention(model)
    chooser.time_together(fusions)
    used: dict[str, list[str]] = {}
    for fusion, implementation in _choose_implementations(chooser, fusions, session):
        install_fusion(model, fusion, implementation)
        used.setdefault(implementation, []).append(fusion.name)
    for name in used.get(REFERENCE, ()):
        session.unused[name] = "the fused form was slower or inexact here"
    if _is_compiled(model):
        session.unused[FUSED_KERNELS] = "torch.compile fuses the blocks instead"
    elif not used.keys() - {REFERENCE}:
        session.unused[FUSED_KERNELS] = "no layer of this model has a usable fused form"
    labels = {FUSED: "Fused kernels", COMPILED: "Compiled kernels", REFERENCE: "Not fused, as slower or inexact here"}
    lines = [f"{label}: {', '.join(dict.fromkeys(used[name]))}." for name, label in labels.items() if name in used]
    if has_layer_formats and lines:
        lines.append("Linear layers are not fused, because each has its own number format.")
    elif any(hasattr(each, "lora_A") for each in model.modules()) and all(each.name != LORA for each in fusions):
        lines.append("LoRA is not fused, which needs linear layers without DoRA.")
        session.unused[LORA] = "it needs linear layers without DoRA"
    if not lines and config.run.fused_kernels == "on":
        return "Note: run.fused_kernels finds no layer in this model that has a fused form."
    return " ".join(lines) or None


def _is_compiled(model: nn.Module) -> bool:
    return any(is_wrapped(module, Slot.COMPILE) for module in model.modules())


def _is_transformers_model(model: nn.Module) -> bool:
    return any(kind.__name__ == "PreTrainedModel" for kind in type(model).__mro__)  # Importing it takes seconds.


@contextlib.contextmanager
def _in_fp32(model: nn.Module) -> Iterator[None]:
    """Upcast the weights for passes without gradients. Stacked experts are upcast only while their layer runs."""
    experts = [
        module
        for module in model.modules()
        if "Experts" in type(module).__name__ and any(p.dim() == 3 for p in module.parameters(recurse=False))
    ]
    with contextlib.ExitStack() as installed, contextlib.ExitStack() as running:
        installed.enter_context(weights_in_fp32(model, skip=experts))
        for module in experts:
            enter = module.register_forward_pre_hook(lambda own, _: running.enter_context(weights_in_fp32(own)))
            installed.enter_context(enter)
            installed.enter_context(module.register_forward_hook(lambda *_: running.close()))
        yield


def _choose_implementations(
    chooser: KernelChooser, fusions: list[Fusion], session: Session
) -> Iterator[tuple[Fusion, str]]:
    """Yield each fusion with its implementation. The caller installs it before the next one is timed."""
    if session.mesh is None or session.mesh.degrees.tensor == 1:
        yield from ((fusion, chooser.choose(fusion)) for fusion in fusions)
        return
    # Tensor-parallel ranks must round alike, or their copies of the norms would drift apart.
    own = [[index, fusion.name, chooser.choose(fusion)] for index, fusion in enumerate(fusions)]
    peers = all_gather_json(own, session.mesh.host_group("tensor"))
    for fusion, choice in zip(fusions, own, strict=True):
        yield fusion, choice[-1] if all(choice in choices for choices in peers) else REFERENCE


class KernelChooser:
    """Chooses a layer's fastest verified implementation. A resumed run reuses its saved choices."""

    def __init__(self, model: nn.Module, config: KitConfig, session: Session, corpus: Corpus | None) -> None:
        self._session = session
        self._weights = config.precision.weights
        is_large = sum(each.numel() for each in model.parameters()) >= MIN_TIMED_PARAMETERS
        self.is_timed = is_large and config.run.fused_kernels == "auto"
        self._tuner = session.tuner or Tuner(users_cache())
        self._run_choices = ChoiceCache(session.run.choices)
        self._gain_together = False
        self._block: LoadedBlock | None = None
        may_run_block = self.is_timed and not (is_gpu(session.device) or config.memory.budget or _is_compiled(model))
        if may_run_block and corpus is not None and isinstance(config, Recipe) and outline_model(model) is not None:
            self._block = LoadedBlock(config, session, model.train(), trial_batch(corpus))

    def time_together(self, fusions: list[Fusion]) -> None:
        """Time the block with all fused layers and with none. A clear gain saves a trial for each layer."""
        if (block := self._block) is None or not fusions:
            return

        def install(implementation: str) -> None:
            for fusion in fusions:
                _within(block, fusion).install(implementation)

        winner = choose_by_block(block, "fused layers", FUSED, REFERENCE, install)
        self._gain_together = winner.taken == FUSED and winner.speedup > 1 + MIN_GAIN
        install(REFERENCE)

    def choose(self, fusion: Fusion) -> str:
        """Return the name of the implementation to install."""
        if not self.is_timed or fusion.name == FP16_LINEAR:  # That form is for memory, and is never faster.
            return self._run_trials(fusion, ()).taken
        device = self._session.device
        sizes = (GPU_TIMED_TOKENS, MIN_GPU_TIMED_TOKENS) if is_gpu(device) else (CPU_TIMED_TOKENS,)
        choice = self._make_tuning_choice(fusion, sizes[0])
        key = {"choice": choice.name, "case": choice.case, "device": describe_environment(device, ())["device"]}
        winner = self._run_choices.find(key)
        if winner is not None and winner.taken in choice.candidates:
            return winner.taken
        winner = self._time_in_block(fusion, self._block) if self._block else self._run_trials(fusion, sizes)
        if self._session.place.local_rank == 0:
            with self._run_choices.measurement_lock():
                self._run_choices.keep(key, winner)
        return winner.taken

    def _time_in_block(self, fusion: Fusion, block: LoadedBlock) -> Winner:
        """Verify the layer, and keep it unless the block is clearly faster without it."""
        verified, own = self._run_trials(fusion, ()), _within(block, fusion)
        if verified.taken == REFERENCE or self._gain_together or not own.modules:
            return verified
        return choose_by_block(block, fusion.name, FUSED, REFERENCE, own.install, fusion.case)

    def _run_trials(self, fusion: Fusion, sizes: tuple[int, ...]) -> Winner:
        """Time the layer on the first of `sizes` that fits. If none does, only verify it, if necessary on the CPU."""
        device = self._session.device
        trials = [partial(self._time, fusion, tokens) for tokens in sizes]
        trials += [partial(self._verify, fusion, each) for each in (device, torch.device("cpu"))]
        for trial in trials:
            try:
                return trial()
            except (RuntimeError, TypeError, ValueError, MemoryError) as error:
                LOG.info("A trial of the fused %s failed: %s", fusion.name, str(error))
                if not is_out_of_memory(error):  # The layer takes other inputs.
                    break
            gc.collect()  # A wrapped module is a reference cycle.
            empty_cache(device)
        return Winner(fusion.name, REFERENCE)

    def _time(self, fusion: Fusion, tokens: int) -> Winner:
        choice = self._make_tuning_choice(fusion, tokens)
        taken = self._tuner.choose(choice, self._session.tuning_budget)
        return self._tuner.winners[choice.name] if taken else Winner(fusion.name, REFERENCE)

    def _verify(self, fusion: Fusion, device: torch.device) -> Winner:
        actual, expected = (self._candidate(fusion, name, CHECKED_TOKENS, device)() for name in (FUSED, REFERENCE))
        return Winner(
            fusion.name, FUSED if max_relative_error(actual, expected) <= self._tolerance(fusion) else REFERENCE
        )

    def _make_tuning_choice(self, fusion: Fusion, tokens: int) -> Choice:
        device = self._session.device
        names = [FUSED, REFERENCE, *([COMPILED] if fusion.can_compile and _can_compile(device) else [])]
        candidates = {name: self._candidate(fusion, name, tokens, device) for name in names}
        reference, size = candidates[REFERENCE], ""
        if tokens == MIN_GPU_TIMED_TOKENS:  # Memory is short, so the form that saves more activations must not win.
            del candidates[REFERENCE]
            size = f", {tokens} tokens"
        return Choice(
            fusion.name,
            candidates,
            usual=FUSED if fusion.saves_memory else REFERENCE,
            min_gain=(GPU_MIN_GAIN if is_gpu(device) else CPU_MIN_GAIN) if fusion.saves_memory else MIN_GAIN,
            needs_all=True,
            device=str(device),
            case=f"{fusion.case}, {self._session.compute}, {describe_versions(('transformers', 'peft'))}{size}",
            reference=reference,
            tolerance=self._tolerance(fusion),
            sources=(type(fusion).__module__, "trainingkit.models.fused_linear"),
            budget_s=0.05,  # The first step is waiting.
        )

    def _tolerance(self, fusion: Fusion) -> float:
        has_bf16 = any(each.dtype == torch.bfloat16 for each in fusion.modules[0].parameters())
        return TOLERANCE["bf16" if has_bf16 else self._session.compute]

    def _candidate(self, fusion: Fusion, implementation: str, tokens: int, device: torch.device) -> _Candidate:
        return _Candidate(fusion, implementation, tokens, device, self._session.compute, self._weights)


def _within(block: LoadedBlock, fusion: Fusion) -> Fusion:
    layers = set(block.trial_module.modules())
    return dataclasses.replace(fusion, modules=[each for each in fusion.modules if each in layers])


@dataclasses.dataclass
class _Candidate:
    """Runs one implementation forward and backward. Its inputs are built on first use, so a cached choice is free."""

    fusion: Fusion
    implementation: str
    tokens: int
    device: torch.device
    compute: str
    weights: str | None
    _trial: Any = None
    _upstream: Any = None

    def __call__(self) -> list[torch.Tensor]:
        device = self.device
        trial = self._trial = self._trial or self.fusion.trial(self.implementation, self.tokens, device)
        compute = ComputePrecision(self.compute, device, trial.module, weights=self.weights)
        with torch.enable_grad(), compute.weights():
            with compute.forward():
                outputs = trial.forward()
            self._upstream = self._upstream or [random_tensor(each.shape, device, seed=2) for each in outputs]
            gradients = torch.autograd.grad(outputs, trial.leaves, self._upstream)
        return [each.detach().float() for each in (*outputs, *gradients)]


def _can_compile(device: torch.device) -> bool:
    """Return whether to try `torch.compile`. On a CPU, compiling takes longer than a short run would gain."""
    has_triton = bool(torch.version.cuda or torch.version.hip) and importlib.util.find_spec("triton") is not None
    return is_gpu(device) and has_triton and missing_compiler(device) is None
