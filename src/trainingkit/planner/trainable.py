"""Decide which layouts `trainingkit train` runs for a model that is known only by its shape.

With a recipe, `trainer/setup/planning.py` also asks the trainer's own checks, which need PyTorch and the model. The
tables here hold their answers for each model type, and a test compares the two.
"""

from __future__ import annotations

from collections.abc import Iterator

from trainingkit.core.context_split import can_split_context
from trainingkit.planner.launch import obstacle
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.models import Model, Transformer
from trainingkit.planner.schedule import SCHEDULES

WITHOUT_TENSOR_PLAN = frozenset({"bloom", "camembert", "distilbert", "gpt_oss", "opt", "roberta", "xlm-roberta"})
"""The model types whose blocks no tensor-parallel plan splits."""
WITHOUT_SEQUENCE_PARALLEL = WITHOUT_TENSOR_PLAN | {
    *("deepseek_v2", "deepseek_v3", "glm4_moe", "llama4_text", "olmo2", "olmo3", "olmoe", "phi3", "qwen2_moe"),
    "starcoder2",
}
WITHOUT_EXPERT_PLAN = frozenset({"llama4_text"})
WITHOUT_PIPELINE = frozenset({"camembert", "opt", "xlm-roberta"})
"""The model types that cannot be cut between their blocks."""
WITHOUT_CONTEXT = frozenset({"bloom", "gpt_oss", "llama4_text", "vit"})
"""The model types whose attention cannot be split by position."""


def has_sequence_parallel(model: Model) -> bool:
    """Return whether the trainer's tensor-parallel ranks also split the model's norms by position."""
    return isinstance(model, Transformer) and model.model_type not in WITHOUT_SEQUENCE_PARALLEL


def train_obstacle(job: TrainingJob, layout: Layout) -> str | None:
    """Return why `trainingkit train` cannot run a layout of this job, or None."""
    return obstacle(vars(layout), job.global_batch) or next(_model_obstacles(job, layout), None)


def _model_obstacles(job: TrainingJob, layout: Layout) -> Iterator[str]:
    model = job.model
    if not isinstance(model, Transformer):
        return
    kind = model.model_type
    if layout.tp > 1 and kind in WITHOUT_TENSOR_PLAN:
        yield f"{kind} has no tensor-parallel plan; use --fix tp=1"
    if model.kv_heads % layout.tp:
        yield f"the tensor-parallel degree does not divide the {model.kv_heads} key-value heads"
    if layout.ep > 1 and kind in WITHOUT_EXPERT_PLAN:
        yield f"{kind} has no expert-parallel plan; use --fix ep=1"
    if layout.pp > 1 and kind in WITHOUT_PIPELINE:
        yield f"{kind} cannot be cut into pipeline stages; use --fix pp=1"
    if layout.pp > 1 and model.tied and model.classes is None and SCHEDULES.get(layout.schedule).folded:
        yield "its schedule does not support tied embeddings; use --fix schedule=interleaved"
    if layout.cp > 1 and kind in WITHOUT_CONTEXT:
        yield f"{kind} does not support context parallelism; use --fix cp=1"
    if not can_split_context(model.heads, context=layout.cp, tensor=layout.tp):
        yield f"the context and tensor ranks cannot share {model.heads} attention heads equally"


def runs_as_predicted(job: TrainingJob, layout: Layout) -> bool:
    """Return whether `trainingkit train` runs a layout in the way that the cost model assumes."""
    if layout.shard in (1, 2):  # It would shard the parameters too.
        return False
    if layout.sequence_parallel != (layout.tp > 1 and job.software.sequence_parallel):  # It has no setting for this.
        return False
    # PyTorch splits a backward pass by running it twice, so it would repeat a compiled or recomputed block.
    if SCHEDULES.get(layout.schedule).splits and (job.software.fused or layout.recompute != "none"):
        return False
    return train_obstacle(job, layout) is None
