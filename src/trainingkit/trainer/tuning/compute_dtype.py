"""Decide whether `precision.compute = "auto"` trains in fp16 on a GPU without bf16, and in bf16 on a CPU with it.

fp16 is the default wherever a step that overflows can be repeated in fp32.

On a CPU, bf16 speeds up matmuls, but autocast adds a cast to each operand, which can cost a small model more than it
gains. Forward and backward of the model's first block are therefore timed in both dtypes. The model's width sets the
default, which the other dtype must beat clearly. The timing is cached, and the decision is stored in the run folder, so
a resumed run computes alike.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.device import gpu_supports, is_gpu
from trainingkit.models.deferred import materialize
from trainingkit.models.packing.tiled import MAX_LENGTH, MIN_BF16_LENGTH, tiles_speed_up_bf16
from trainingkit.parallel.blocks import count_parameters, outline_model
from trainingkit.precision.frozen_base import cast_frozen_base
from trainingkit.precision.section import PrecisionSection
from trainingkit.precision.updates import cast_weights
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.tuning.first_batch import SOURCES, FirstBatch, FirstBlock
from trainingkit.tuning import Choice, ChoiceCache, Tuner, Winner, users_cache

CHOICE = "compute type"
MIN_GAIN = 0.1
"""The speedup that overrules the default. It also covers the per-layer checks that only a bf16 run makes."""
MIN_TIMED_WIDTH, MIN_UNTIMED_WIDTH = 128, 512
"""Models below the first width always use fp32. Without a timing, bf16 needs the second width."""
LARGE_PARAMETERS = 10_000_000
"""A model of this size is timed even with `run.tune = false`, which the `finetune` recipe sets."""
TRIAL_TOKENS = 512
"""A longer micro-batch is shortened to about this. bf16 gains more with more tokens, so the error favors fp32."""
_RUN_KEY = {"choice": CHOICE}


def choose_compute_dtype(model: nn.Module, config: KitConfig, session: Session, corpus: Corpus | None) -> Session:
    """Return the session, with the dtype in which "auto" trains on its device. Every rank must call this.

    Args:
        model: The whole model, before its weights are cast. They may be deferred.
        corpus: The recipe's data, or None under `attach`.
    """
    if config.precision.compute != "auto":
        return session
    if starts_in_fp16(config, session.device, several_hosts=_may_span_hosts(session)):
        session.record_decision(0, CHOICE, "fp16", "this GPU supports fp16 natively, but not bf16")
        session = dataclasses.replace(session, compute="fp16")

    def gather(own: Any) -> list[Any]:
        return on_all_ranks(session.control_group, lambda: own, doing="choosing between bf16 and fp32")

    has_choice = session.device.type == "cpu" and session.compute == "bf16" and _is_chosen_by_speed(config.precision)
    ranks = gather([has_choice, stored_compute_dtype(session.run)])
    if not any(each for each, _ in ranks):
        return session
    dtype, reason = next((stored for _, stored in ranks if stored), None), "chosen when the run started"
    if dtype is None:
        votes = [vote for vote in gather(_vote(model, config, session, corpus) if has_choice else None) if vote]
        dtype, reason = next((vote for vote in votes if vote[0] == "fp32"), votes[0])
    if session.place.local_rank == 0:
        choices = ChoiceCache(session.run.choices)
        with choices.measurement_lock():
            choices.keep(_RUN_KEY, Winner(CHOICE, dtype))
    if not has_choice:
        return session
    session.record_decision(0, CHOICE, dtype, reason)
    return dataclasses.replace(session, compute=dtype)


def starts_in_fp16(config: KitConfig, device: torch.device, *, several_hosts: bool = False) -> bool:
    """Return whether "auto" trains the whole model in fp16."""
    section = config.precision
    if section.compute != "auto" or not section.auto_fp16 or section.emulate or not is_gpu(device):
        return False
    lacks_bf16 = gpu_supports(device, torch.float16) and not gpu_supports(device, torch.bfloat16)
    return lacks_bf16 and _can_retry_steps(config, several_hosts=several_hosts)


def effective_precision(config: KitConfig, session: Session) -> PrecisionSection:
    """Return the precision settings, without `auto_fp16` if this run cannot use it."""
    can_retry = _can_retry_steps(config, several_hosts=_may_span_hosts(session))
    return config.precision if can_retry else config.precision.model_copy(update={"auto_fp16": False})


def _can_retry_steps(config: KitConfig, *, several_hosts: bool) -> bool:
    """Return whether every step can be repeated in fp32, which finds the layers that overflow.

    Model parallelism, named local steps and a hidden exchange prevent that. Between hosts, "auto" may choose the last.
    """
    is_split = isinstance(config, Recipe) and config.parallel.spreads
    if several_hosts and config.sync.setting.chooses_mode and not _prefers_fp16(config):
        return False
    return not (is_split or config.sync.setting.names_mode)


def needs_fp32_retries(config: KitConfig, session: Session, *, has_loss_scale: bool) -> bool:
    """Return whether a rank trains in fp16 by default, so that "auto" must choose steps that can be repeated."""
    section = effective_precision(config, session)
    is_default_fp16 = has_loss_scale and section.compute == "auto" and section.auto_fp16 and not section.emulate
    return is_default_fp16 and _prefers_fp16(config)


def _prefers_fp16(config: KitConfig) -> bool:
    """Return whether fp16 takes precedence over hidden steps. It does for LoRA, which can stream instead."""
    return isinstance(config, Recipe) and config.lora.rank > 0 and config.sync.max_every in (None, 1)


def _may_span_hosts(session: Session) -> bool:
    return session.is_elastic or session.place.local_world_size < session.world_size


def stored_compute_dtype(run: RunFolder) -> str | None:
    """Return the dtype that a run chose for CPUs with bf16, or None if it has made no such choice."""
    winner = ChoiceCache(run.choices).find(_RUN_KEY)
    return winner.taken if winner is not None and winner.taken in ("bf16", "fp32") else None


def expects_bf16(section: PrecisionSection, model: nn.Module) -> bool:
    """Return whether a bf16-capable CPU would choose bf16 without a benchmark. The model may be on the meta device."""
    return not _is_chosen_by_speed(section) or _width(model) >= MIN_UNTIMED_WIDTH


def uses_tiled_bf16_attention(config: KitConfig, session: Session) -> bool:
    """Return whether attention would run in tiles if this rank computed in bf16."""
    if not isinstance(config, Recipe) or config.model.get("kind") != "hf":
        return False
    is_wanted = config.run.fused_kernels != "off" and config.memory.budget is None
    return is_wanted and session.mesh is None and not is_gpu(session.device) and tiles_speed_up_bf16()


def _is_chosen_by_speed(section: PrecisionSection) -> bool:
    """Return whether the compute dtype is chosen by speed, which requires "auto" without emulation or a policy file."""
    return section.compute == "auto" and not section.emulate and section.policy is None


def _width(model: nn.Module) -> int:
    """Return the shorter side of the widest matrix: a transformer's hidden size, or a convolution's channels."""
    shapes = (each.shape for each in model.parameters() if each.dim() > 1)
    return max((min(shape[0], math.prod(shape[1:])) for shape in shapes), default=0)


def _vote(model: nn.Module, config: KitConfig, session: Session, corpus: Corpus | None) -> list[str]:
    """Return the dtype that this rank prefers, and the reason."""
    width = _width(model)
    if _bf16_is_known_to_win(width, config, session, corpus):
        return ["bf16", f"this CPU has AVX-512 BF16, and the model is {width} wide"]
    # A budget was checked against the predicted dtype, and a worker that joins must reach the members' choice alone.
    may_time = width >= MIN_TIMED_WIDTH and config.memory.budget is None and not session.is_elastic
    may_time &= session.tuner is not None or count_parameters(model) >= LARGE_PARAMETERS
    if may_time and corpus is not None and isinstance(config, Recipe):
        try:
            batch = _trial_batch(config, session, corpus)
            return _time_dtypes(FirstBatch(config, session, model, batch), session.tuner or Tuner(users_cache()))
        except Exception:  # Training may work where a trial does not, for example if the block cannot be copied.
            LOG.warning("bf16 could not be timed against fp32, so the model's width decides", exc_info=True)
    if width >= MIN_UNTIMED_WIDTH:
        return ["bf16", f"this CPU supports bf16 natively, and the model is {width} wide"]
    return ["fp32", f"the model is only {width} wide, so bf16 may be slower on a CPU"]


def _bf16_is_known_to_win(width: int, config: KitConfig, session: Session, corpus: Corpus | None) -> bool:
    """Return whether a language model gains from bf16 with tiled attention, which the timed block would lack."""
    if not isinstance(config, Recipe) or corpus is None or not uses_tiled_bf16_attention(config, session):
        return False
    is_tiled = MIN_BF16_LENGTH <= (corpus.info.seq_len or 0) <= MAX_LENGTH and config.run.compile != "on"
    min_width = MIN_TIMED_WIDTH if is_tiled and not config.model_section().is_pretrained() else MIN_UNTIMED_WIDTH
    return corpus.info.task == "language" and width >= min_width


def _trial_batch(recipe: Recipe, session: Session, corpus: Corpus) -> Any:
    """Return a micro-batch of this rank's size, with no more samples than `TRIAL_TOKENS` need."""
    size = recipe.with_equal_batches(session.data_ranks).batch.size
    size = max(1, size // recipe.parallel.micro_batches) if recipe.parallel.pipeline > 1 else size
    batch = next(eval_batches(corpus.train, size, limit=size))
    if "input_ids" in batch and (enough := math.ceil(TRIAL_TOKENS / batch["input_ids"].shape[1])) < size:
        return next(eval_batches(corpus.train, enough, limit=enough))
    return batch


def _time_dtypes(first: FirstBatch, tuner: Tuner) -> list[str]:
    """Time both dtypes unless the result is cached, and return the winner and the reason."""
    first.model.train()
    section = first.recipe.precision
    trained = sum(each.numel() for each in first.model.parameters() if each.requires_grad)
    case = f"{first.case}, {first.session.threads} threads, {trained} trained, {section.weights}, {section.frozen}"
    candidates = {dtype: _trial_step(first, dtype) for dtype in ("fp32", "bf16")}
    usual = "bf16" if _width(first.model) >= MIN_UNTIMED_WIDTH else "fp32"
    choice = Choice(CHOICE, candidates, usual, case=case, sources=SOURCES, min_gain=MIN_GAIN, needs_all=True)
    tuner.choose(dataclasses.replace(choice, reference=candidates["fp32"]), first.session.tuning_budget)
    winner = tuner.winners[CHOICE]
    if winner.refused:
        return [winner.taken, "the trial of the other dtype failed; see the log"]
    speed = winner.speedup if winner.taken == "bf16" else 1 / winner.speedup
    timed = f"bf16 ran at {speed:.2f} times the speed of fp32 on rank {first.session.rank}"
    return [winner.taken, f"{timed}, and {usual} is kept unless it is {MIN_GAIN:.0%} slower in most trials"]


def _trial_step(first: FirstBatch, dtype: str) -> Callable[[], None]:
    """Return a forward and backward pass in `dtype`. It runs on a copy, which is made on first use."""
    recipe, session = first.recipe, dataclasses.replace(first.session, compute=dtype)

    @functools.cache
    def build() -> FirstBatch:
        if outline_model(first.model) is not None:
            trial = FirstBlock(recipe, session, first.model, first.batch)
        else:
            trial = FirstBatch(recipe, session, copy.deepcopy(first.model), first.batch)
            materialize(trial.model)
        cast_weights(trial.trial_module, recipe.precision.weights)
        if dtype == "bf16" or recipe.precision.frozen == "checkpoint":
            cast_frozen_base(trial.trial_module, recipe.precision, [dtype])
        return trial

    def step() -> None:
        build().step()

    return step
