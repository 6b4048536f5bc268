"""Build a model and prepare it for training in one fixed order, with or without a mesh.

    1. precision                  Choose the dtype, and cast the weights to `precision.weights` and `frozen`.
    2. model parallelism          Install packing, cut pipeline stages, then apply tensor and expert parallelism.
    3. activation checkpointing   Apply `parallel.recompute` to each block.
    4. packing and kernels        Skip padding. Compile each block with its checkpoint, or else fuse its layers.
    5. FSDP                       Shard each block, then the rest of the model.
    6. replica sync               Added by the runtime, because it is rebuilt for each set of workers.

Ranks compare, copy and gather each other's weights, so step 1 must choose the same dtypes on all of them.

Pretrained weights and the random ones of a large model arrive deferred (`models.deferred`, `models.initialization`).
They are loaded after step 2, or under FSDP in step 5, so that a rank keeps only its own part. `model.quantization` is
applied as they are read. Without a mesh, frozen weights that do not fit go to the worker's other GPUs (`split_base`),
or are streamed (`models.streaming`). Without FSDP, int8 layers are then calibrated (`int8_base`).

Per-layer formats and `memory.budget` are decided during training. Their wrappers take the positions of steps 1 and 3
whenever they are installed; see `models.forward_wrappers`.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from trainingkit.cluster.allocator import return_free_pages, return_freed_memory
from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.transfer import combined_digest
from trainingkit.config.compatibility import check_compatibility, checkpointing_mode
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.rules import Feature
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.device import is_gpu
from trainingkit.models import speedups
from trainingkit.models.attention import set_gpu_attention
from trainingkit.models.chunked_loss import LARGE_VOCABULARY, chunk_loss, chunked_heads
from trainingkit.models.deferred import materialize
from trainingkit.models.lora import TASK_MODULES
from trainingkit.models.proxy_weights import stand_in_weights
from trainingkit.models.quantization import quantizable_layers, quantize_layers
from trainingkit.models.streaming import load_within
from trainingkit.models.token_rows import added_tokens
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks
from trainingkit.parallel.blocks import count_parameters, has_tied_embedding, model_blocks, outline_model
from trainingkit.parallel.fsdp import ShardPrecision, choose_shard_precision
from trainingkit.parallel.gpu_split import gpu_split
from trainingkit.parallel.parallel_model import ParallelModel, shard_model
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.parallel.splitting import Chunk, SplitModel, split_model
from trainingkit.parallel.tensor import has_parallel_plan
from trainingkit.precision.compute import DTYPES, ComputePrecision, choose_compute
from trainingkit.precision.embedding_rows import sum_embedding_gradients_in_fp32
from trainingkit.precision.frozen_base import (
    cast_frozen_base,
    convert_base_to_fp16,
    half_precision_base,
    trains_on_bf16_base,
)
from trainingkit.precision.updates import cast_weights
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.pretrained import agreed_digests, copy_pretrained_marks, mark_pretrained, pretrained_digests
from trainingkit.trainer.balance.split_memory import SplitMemory
from trainingkit.trainer.balance.stages import StageFit, stage_speeds
from trainingkit.trainer.batch import count_targets
from trainingkit.trainer.loss import find_loss, loss_weight
from trainingkit.trainer.memory_model import MemoryModel, device_capacity, streams_weights
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.setup.compile_setting import apply_compile_setting
from trainingkit.trainer.setup.int8_base import Int8Base
from trainingkit.trainer.setup.packing_and_fusion import (
    apply_fused_kernels,
    apply_packing,
    pack_for_mesh,
    wants_fused_kernels,
)
from trainingkit.trainer.setup.split_base import split_base
from trainingkit.trainer.setup.stage_codec import choose_stage_codec
from trainingkit.trainer.setup.stage_weights import fetch_stage
from trainingkit.trainer.state.rng import seed_all
from trainingkit.trainer.tuning.choose import choose_for_run, with_tuning_budget
from trainingkit.trainer.tuning.compiling import format_features
from trainingkit.trainer.tuning.compute_dtype import choose_compute_dtype, expects_bf16

LARGE_BASE_BYTES = 400_000_000
SAMPLE_CANDIDATES = 4
"""A pipeline is checked on the sample with the most labels among this many, since a sample may have none."""


@dataclass(frozen=True)
class PreparedModel:
    """A model that is ready for its optimizer.

    Args:
        module: The module to call with a batch, on the session's device.
        parallel: Its layout on the mesh, or None if every rank holds the full model.
        session: The session, with the tuned dtype and thread count, and the compatibility notices.
    """

    module: nn.Module
    parallel: ParallelModel | None
    session: Session


def build_initial_model(recipe: Recipe, info: DataInfo) -> nn.Module:
    """Build the model as it is before step 1, and mark the frozen pretrained weights, which snapshots omit.

    Pretrained matrices, and the random ones that `model.init` selects, are deferred until the model is prepared.
    """
    seed_all(recipe.run.seed)
    model: Any = recipe.build_model(info, deferred=True)
    if recipe.freezes_weights and recipe.model_section().is_pretrained():
        heads = tuple(f"{name}." for name in getattr(model, TASK_MODULES, ()))
        frozen = [name for name, parameter in model.named_parameters() if not parameter.requires_grad]
        mark_pretrained(model, [name for name in frozen if not name.startswith(heads)])
    return model


def ineffective_settings(recipe: Recipe, model: Any) -> list[str]:
    """Return a note for each setting of LoRA or added tokens that has no effect on the initial model."""
    keys = recipe.lora.ignored_keys()
    notes = [f"Note: {key} has no effect without lora.{'adapter' if 'adapter' in key else 'rank'}." for key in keys]
    if added_tokens(model) and not any(p.requires_grad for p in model.get_input_embeddings().parameters()):
        cause = "lora.train_tokens is false" if recipe.lora.rank else "model.freeze names them"
        notes.append(f"Note: The embeddings of the added tokens are not trained, because {cause}.")
    return notes


def prepare_model(
    model: nn.Module, config: KitConfig, session: Session, corpus: Corpus | None = None, *, tune_ahead: bool = False
) -> PreparedModel:
    """Prepare a model for training, in place. Every rank must call this.

    Args:
        corpus: The recipe's data. None means `attach`, where the script is responsible for steps 2, 4 and 5.
        tune_ahead: Measure every tuning choice for later runs, however long that takes.

    Raises:
        ConfigError: If the settings are incompatible with each other or with the model.
    """
    if isinstance(config, Recipe) and corpus is not None and not tune_ahead:
        session = with_tuning_budget(config, session, model, corpus)
    is_pipeline = session.mesh is not None and session.mesh.degrees.pipeline > 1
    with stand_in_weights(model) if is_pipeline else contextlib.nullcontext():
        session = choose_compute_dtype(model, config, session, corpus)
    observed = (
        model_features(model) | format_features(config, session) | ({Feature.ATTACH} if corpus is None else set())
    )
    if session.place.launcher == "trainingkit":
        observed.add(Feature.OWN_LAUNCHER)
    check_compatibility(config, world_size=session.training_ranks, observed=observed)
    recipe = config if isinstance(config, Recipe) else None
    tensor_parallel = bool(recipe and recipe.parallel.tensor > 1)
    notice = chunk_loss(
        model,
        config.memory.chunked_loss,
        tensor_parallel=tensor_parallel,
        fused=wants_fused_kernels(config),
    )
    session = _with_note(session, "memory", notice)
    if corpus is not None and corpus.info.task == "language" and (reason := _unchunked_reason(model, config, notice)):
        session.unused[speedups.CHUNKED_LOSS] = reason

    cast_for_training(model, config, session)
    quantization = recipe.quantization if recipe else None
    quantized = quantizable_layers(model) if quantization else []
    if quantization:
        session = _announce_quantization(model, quantized, session)
    session, compiles = _tune_before_split(model, recipe, session, corpus, ahead=tune_ahead)
    split, session = _parallelize(model, recipe, session, corpus)
    if recipe and split and is_pipeline:
        fetch_stage(model, split, recipe, session)
    chunks = split.chunks if split else [_as_single_chunk(model)]
    for chunk in chunks:
        if quantization:
            quantize_layers(chunk.model, quantized, quantization, session.device, deferred=split is None)
        checkpoint_blocks(chunk.model, chunk.blocks, checkpointing_mode(config))
    notice = _load_stage(split, recipe, session, corpus) if split else _load_replica(model, config, session, corpus)
    session = _with_note(session, "frozen", notice)
    if recipe and corpus is not None:
        if split is None:
            notice = apply_packing(model, recipe, corpus, session.device, unused=session.unused)
            session = _with_note(session, "packing", notice)
            session, compiles = choose_for_run(recipe, session, model, corpus, ahead=tune_ahead)
        _set_attention(chunks, recipe, session)
        notice = apply_compile_setting(chunks, recipe, session, corpus.info, is_chosen=compiles)
        session = _with_note(session, "compatibility", notice)
    unread = [block for chunk in chunks for block in chunk.blocks if split and wants_fused_kernels(config)]
    with stand_in_weights(nn.ModuleList(unread), dense=True):
        notice = apply_fused_kernels(split.module if split else model, config, session, None if split else corpus)
    session = _with_note(session, "fused_kernels", notice)
    parallel = shard_model(split, session.device, _shard_precision(model, config, session)) if split else None

    if split and split.drops_side_loss:
        observed.add(Feature.SIDE_LOSS)
    notices = check_compatibility(config, world_size=session.training_ranks, observed=observed)
    notes = (*session.notes, *(("compatibility", notice) for notice in notices))
    if parallel is not None:
        copy_pretrained_marks(model, parallel.module)
    return PreparedModel(parallel.module if parallel else model, parallel, dataclasses.replace(session, notes=notes))


def prepare_local_model(
    model: nn.Module,
    config: KitConfig,
    device: torch.device,
    *,
    checkpointing: str = "none",
    cpu_bf16: bool | None = None,
    tokens: int | None = None,
) -> ComputePrecision:
    """Apply the steps that need no other ranks, for evaluation and memory prediction.

    Args:
        model: The full model. Deferred weights are read onto `device`.
        checkpointing: "none", "selective" or "full".
        cpu_bf16: Whether "auto" uses bf16 on a CPU that supports it. By default, the model's width decides.
        tokens: Stream frozen weights if that is needed to evaluate this many tokens at once. By default, none are.

    Returns:
        The precision contexts in which to run the model.
    """
    cpu_bf16 = expects_bf16(config.precision, model) if cpu_bf16 is None else cpu_bf16
    kind, _ = choose_compute(config.precision, device, cpu_has_bf16=cpu_bf16 and has_fast_bf16())
    cast_for_evaluation(model, config, kind)
    room = None
    if tokens is not None and (streams_weights(config) or (isinstance(config, Recipe) and config.parallel.spreads)):
        memory = MemoryModel.of(model, config, ranks=1, on_gpu=is_gpu(device), compute=kind)
        room = memory.frozen_room(device_capacity(config, device, 1) + memory.gradients + memory.states, tokens)
    if isinstance(config, Recipe) and config.quantization:
        quantize_layers(model, quantizable_layers(model), config.quantization, device, deferred=room is not None)
    if room is None:
        materialize(model, device)
    else:
        load_within(model, device, room, blocks=_as_single_chunk(model).blocks, frozen=dict(model.named_parameters()))
    checkpoint_blocks(model, _as_single_chunk(model).blocks, checkpointing)
    chunk_loss(model, config.memory.chunked_loss, fused=wants_fused_kernels(config))
    return ComputePrecision(kind, device, model, weights=config.precision.weights)


def has_large_compact_base(model: nn.Module, compute: str) -> bool:
    """Return whether frozen bf16 and 4-bit weights outside the `compute` dtype take at least `LARGE_BASE_BYTES`.

    Such weights are converted to the compute dtype on each use. On a CPU, these temporary copies fragment the heap.
    """
    compact = [each for each in model.parameters() if not each.requires_grad and each.element_size() < 4]
    return sum(each.nbytes for each in compact if each.dtype != DTYPES[compute]) >= LARGE_BASE_BYTES


def model_features(model: nn.Module) -> set[Feature]:
    """Return the properties of a model that compatibility rules refer to. The model may be on the meta device."""
    outline = outline_model(model)
    observed = {
        Feature.NO_BLOCKS: outline is None,
        Feature.TIED: outline is not None and has_tied_embedding(model, outline),
        Feature.NO_TENSOR_PLAN: not has_parallel_plan(model),
    }
    return {feature for feature, present in observed.items() if present}


def cast_for_training(model: nn.Module, config: KitConfig, session: Session) -> None:
    """Cast the weights for a run. Every rank must call this."""
    cast_weights(model, config.precision.weights)
    if config.precision.weights == "bf16" and session.compute != "fp32" and not is_gpu(session.device):
        sum_embedding_gradients_in_fp32(model)
    if not _has_frozen_base(config):
        return
    base = combined_digest([*pretrained_digests(model).values(), str(len(list(half_precision_base(model))))])
    ranks = on_all_ranks(session.control_group, lambda: [session.compute, base], doing="choosing the weights' dtype")
    computes, on_gpu = {compute for compute, _ in ranks}, is_gpu(session.device)
    if session.is_elastic and not on_gpu:  # A CPU that joins later makes this choice alone, and may lack bf16.
        computes = {"fp32"}
    # Weights that differ between hosts are replaced by rank 0's, which need not be exact in bf16.
    same_base = all(digest == base for _, digest in ranks)
    if same_base and trains_on_bf16_base(config.precision, computes, on_gpu=on_gpu):
        cast_frozen_base(model, config.precision, computes)
        is_quantized = isinstance(config, Recipe) and config.quantization
        if computes == {"fp16"} and config.precision.compute == "auto" and not (session.is_elastic or is_quantized):
            convert_base_to_fp16(model)


def cast_for_evaluation(model: nn.Module, config: KitConfig, compute: str) -> None:
    """Cast the weights for a single process. A bf16 base stays in bf16 on any device, to fit as it did on a GPU."""
    cast_weights(model, config.precision.weights)
    if _has_frozen_base(config):
        cast_frozen_base(model, config.precision, [compute])


def cast_for_prediction(model: nn.Module, recipe: Recipe, *, on_gpu: bool) -> None:
    """Cast the weights as training would on CPUs like this one, or on GPUs that support bf16."""
    compute = predicted_compute(recipe, on_gpu=on_gpu, model=model)
    if trains_on_bf16_base(recipe.precision, [compute], on_gpu=on_gpu):
        cast_for_evaluation(model, recipe, compute)
    else:
        cast_weights(model, recipe.precision.weights)


def predicted_compute(recipe: Recipe, *, on_gpu: bool, model: nn.Module | None = None) -> str:
    """Return the default compute format on CPUs like this one, or on GPUs that support bf16. Nothing is timed."""
    cpu_bf16 = has_fast_bf16() and (model is None or expects_bf16(recipe.precision, model))
    return choose_compute(recipe.precision, torch.device("cpu"), cpu_has_bf16=on_gpu or cpu_bf16)[0]


def _training_room(model: nn.Module, config: KitConfig, session: Session, corpus: Corpus | None) -> int | None:
    """Return the bytes left for frozen weights when training on the longest sample, or None without streaming."""
    if corpus is None or not streams_weights(config):
        return None
    memory = _replica_memory(model, config, session)
    longest = corpus.info.seq_len or 1
    if split := gpu_split(model):
        memory = SplitMemory(model, config, memory, longest).on_first_gpu(split.blocks[session.device])
    capacity = device_capacity(config, session.device, session.place.local_world_size)
    return memory.frozen_room(capacity, longest)


def _replica_memory(model: nn.Module, config: KitConfig, session: Session) -> MemoryModel:
    ranks = max(session.world_size, 2 if session.is_elastic else 1)
    return MemoryModel.of(model, config, ranks=ranks, on_gpu=is_gpu(session.device), compute=session.compute)


def _load_replica(model: nn.Module, config: KitConfig, session: Session, corpus: Corpus | None) -> str | None:
    """Load a whole model, and return a line about its int8 layers."""
    room = _training_room(model, config, session, corpus)
    int8 = Int8Base(model, config, session, corpus, room) if isinstance(config, Recipe) and corpus is not None else None
    if corpus is not None and not is_gpu(session.device) and has_large_compact_base(model, session.compute):
        return_freed_memory()  # Before loading, because each read buffer can leave a hole between the weights.
        return_free_pages()
    _load_weights(model, session.device, room, int8.offloaded if int8 else ())
    return int8.install() if int8 else None


def _load_stage(split: SplitModel, recipe: Recipe | None, session: Session, corpus: Corpus | None) -> str | None:
    """Load a pipeline stage early if any stage calibrates int8 layers, and return a line about them."""
    if recipe is None or corpus is None or not isinstance(split.module, Pipeline):
        return None
    _, model, blocks = split.chunks[-1]
    int8 = Int8Base(model, recipe, session, corpus, None, split.module)
    if split.mesh.sum_number(len(int8.offloaded), "pipeline"):
        frozen = pretrained_digests(model) if int8.offloaded else ()
        load_within(model, session.device, None, blocks=blocks, frozen=frozen, offloaded=int8.offloaded)
    return int8.install()


def _load_weights(
    model: nn.Module, device: torch.device, room: int | None, offloaded: Collection[torch.Tensor] = ()
) -> None:
    blocks = _as_single_chunk(model).blocks
    split = gpu_split(model)
    remote = split.remote if split else None
    load_within(
        model, device, room, blocks=blocks, frozen=pretrained_digests(model), offloaded=offloaded, remote=remote
    )


def _has_frozen_base(config: KitConfig) -> bool:
    """Return whether snapshots omit the frozen weights, so that their dtype may change when the run resumes."""
    return isinstance(config, Recipe) and config.freezes_weights


def _unchunked_reason(model: nn.Module, config: KitConfig, notice: str | None) -> str | None:
    """Return why the loss would compute the full logits, if it does. A pipeline's other stages have no loss."""
    if chunked_heads(model):
        is_pipeline = isinstance(config, Recipe) and config.parallel.pipeline > 1
        return None if is_pipeline else "the batches are small, or the model needs its full logits"
    if notice is not None:
        return notice.rpartition(": ")[2].rstrip(".")
    is_off = config.memory.chunked_loss == "off"
    return "memory.chunked_loss is 'off'" if is_off else f"the vocabulary has under {LARGE_VOCABULARY:,} tokens"


def _with_note(session: Session, event: str, text: str | None) -> Session:
    return session if text is None else dataclasses.replace(session, notes=(*session.notes, (event, text)))


def _announce_quantization(model: nn.Module, layers: list[str], session: Session) -> Session:
    """Add a note on how much is quantized. Raise ModelError if the hosts' pretrained weights differ."""
    digests = pretrained_digests(model)
    if differing := sorted(digests.keys() - agreed_digests(digests, session.control_group).keys()):
        raise ModelError(
            "`model.quantization` requires the same pretrained weights on all hosts.",
            field="model.path",
            found=f"{len(differing)} tensors differ, such as {differing[0]}",
            next_step="Copy the same model files to every host.",
        )
    count = sum(model.get_parameter(f"{name}.weight").numel() for name in layers)
    return _with_note(session, "finetuning", f"Storing {count:,} of {count_parameters(model):,} parameters in 4 bits.")


def _tune_before_split(
    model: nn.Module, recipe: Recipe | None, session: Session, corpus: Corpus | None, *, ahead: bool
) -> tuple[Session, bool]:
    """Call `choose_for_run` for a model on a mesh, whose trials need a block that is still whole."""
    if recipe is None or corpus is None or session.mesh is None:
        return session, False
    with stand_in_weights(model) if recipe.parallel.pipeline > 1 else contextlib.nullcontext():
        return choose_for_run(recipe, session, model, corpus, ahead=ahead)


def _set_attention(chunks: list[Chunk], recipe: Recipe, session: Session) -> None:
    attention = getattr(recipe.model_section(), "attn_implementation", None)
    for chunk in chunks:
        set_gpu_attention(chunk.model, attention, on_gpu=is_gpu(session.device))


def _shard_precision(model: nn.Module, config: KitConfig, session: Session) -> ShardPrecision:
    assert session.control_group is not None
    computes = all_gather_json(session.compute, session.control_group)
    may_round = config.precision.compute in ("bf16", "auto")
    on_gpu = is_gpu(session.device)
    return choose_shard_precision(model, config.precision.weights, computes, may_round=may_round, on_gpu=on_gpu)


def _as_single_chunk(model: nn.Module) -> Chunk:
    return Chunk(model, model, model_blocks(model, outline_model(model)))


def _parallelize(
    model: nn.Module, recipe: Recipe | None, session: Session, corpus: Corpus | None
) -> tuple[SplitModel | None, Session]:
    if recipe and corpus is not None and recipe.splits_over_gpus:
        notice = split_base(model, recipe, session, corpus.info, _replica_memory(model, recipe, session))
        return None, _with_note(session, "parallel", notice)
    if recipe is None or corpus is None or (mesh := session.mesh) is None:
        return None, session
    boundary, notice = choose_stage_codec(recipe.parallel.boundary, session)
    session = _with_note(session, "parallel", notice)
    fit = StageFit(recipe, session, model, corpus) if recipe.parallel.pipeline > 1 else None
    section, speeds = recipe.parallel, stage_speeds(recipe, session)
    divider, notice = pack_for_mesh(model, recipe, corpus, session)
    session = _with_note(session, "packing", notice)
    split = split_model(
        model,
        mesh,
        loss=find_loss,
        weigh=count_targets,  # the weight that the engine gives to a pipeline's loss
        denominator=loss_weight,
        sample=max(eval_batches(corpus.train, 1, limit=SAMPLE_CANDIDATES), key=count_targets),
        schedule=section.schedule,
        chunks=section.chunks,
        micro_batches=section.micro_batches,
        boundary=boundary,
        tied_rows=section.tied_rows and recipe.model["kind"] != "python",  # Custom code may change the tokens.
        divider=divider,
        speeds=speeds,
        max_blocks=session.stage_blocks or (fit.max_blocks if fit else None),
        head_share=fit.head_share if fit else 1.0,
    )
    return split, _with_note(session, "memory", fit.checkpoint(split) if fit else None)
