"""Apply `run.compile` to a model whose blocks have their final form, and tell the user what prevents that."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from trainingkit.config.recipe import Recipe
from trainingkit.config.rules import Feature
from trainingkit.core.datainfo import DataInfo
from trainingkit.models.chunked_loss import chunked_heads
from trainingkit.models.speedups import COMPILE
from trainingkit.parallel.activation_checkpointing import disable_kv_cache
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.splitting import Chunk
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.tuning.choose import MIN_MICRO_BATCHES
from trainingkit.trainer.tuning.compiled_forward import compile_blocks, compile_function, keep_eager
from trainingkit.trainer.tuning.compiling import compile_obstacle, dynamic_shapes, missing_compiler

STAGE_COMPILE_S = 120.0
"""The time that a pipeline allows each of its ranks for compiling."""


def apply_compile_setting(
    chunks: Sequence[Chunk], recipe: Recipe, session: Session, info: DataInfo, *, is_chosen: bool
) -> str | None:
    """Compile the blocks if all ranks of the replica want to and can. Every rank must call this.

    Args:
        is_chosen: Whether the recipe, the run's length or a trial asks for that on this rank.

    Returns:
        A note if a missing compiler or the model's structure prevents compiling.
    """
    model = chunks[0].model
    obstacle = _obstacle(model, recipe, session, is_chosen=is_chosen)
    can_compile = is_chosen and obstacle is None
    surprise = _surprising_obstacle(model, recipe, session, is_chosen=is_chosen)
    ranks = on_all_ranks(session.control_group, lambda: [can_compile, surprise], doing="deciding whether to compile")

    size = session.mesh.replica_ranks if session.mesh else 1
    first = session.rank - session.rank % size
    if all(compiles for compiles, _ in ranks[first : first + size]):
        session.unused.pop(COMPILE, None)
        _compile(chunks, recipe, session, info)
    elif obstacle is not None:
        session.unused[COMPILE] = obstacle
    elif is_chosen:
        session.unused[COMPILE] = "another rank of this replica does not compile"

    reasons = [reason for _, reason in ranks if reason]
    where = "" if len(reasons) == len(ranks) else " on some ranks"
    return f"Note: torch.compile is not used{where}: {reasons[0]}." if reasons else None


def _compile(chunks: Sequence[Chunk], recipe: Recipe, session: Session, info: DataInfo) -> None:
    for chunk in chunks:
        disable_kv_cache(chunk.model)  # A cache is indexed by layer, which would give every block its own graph.
        for head in chunked_heads(chunk.model):
            head.compiler = compile_function
        # The number of tokens that each rank sends to each expert changes with every pass, and differs between ranks.
        for name, module in chunk.model.named_modules():
            if recipe.parallel.expert > 1 and name.rpartition(".")[2] == "experts":
                keep_eager(module)
    blocks = [block for chunk in chunks for block in chunk.blocks]
    parallel = recipe.parallel
    if session.mesh is not None and parallel.pipeline > 1:  # A stage compiles only when its first input arrives.
        session.mesh.extend_timeouts(STAGE_COMPILE_S * parallel.pipeline)
    in_lockstep = parallel.splits_layers or parallel.context > 1
    compile_blocks(blocks, dynamic=dynamic_shapes(recipe, session, info.variable_length), in_lockstep=in_lockstep)


def _obstacle(model: nn.Module, recipe: Recipe, session: Session, *, is_chosen: bool) -> str | None:
    if recipe.run.compile == "off":
        return "run.compile is 'off'"
    if not (is_chosen or recipe.run.tune):
        return "run.tune is false"
    return compile_obstacle(recipe, session, model)


def _surprising_obstacle(model: nn.Module, recipe: Recipe, session: Session, *, is_chosen: bool) -> str | None:
    """Return an obstacle that no rule announces, if the run might have compiled without it."""
    run = recipe.run
    micro_batches = (run.steps or 0) * recipe.with_equal_batches(session.data_ranks).step.accumulate
    is_tuned = run.compile == "auto" and run.tune and micro_batches >= MIN_MICRO_BATCHES
    if is_tuned and session.mesh is None and outline_model(model) is None:
        return f"it does not support {Feature.NO_BLOCKS.value}"
    return missing_compiler(session.device) if is_chosen or is_tuned else None
