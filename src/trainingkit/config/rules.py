"""The features of a run, and the table of rules that says which of them work together.

A combination that no rule matches is supported. This module imports no recipe, so that `compress` can use it, and
`compatibility.py` applies it to recipes. After changing the table, regenerate the documentation with
`python -m trainingkit_lab.compatibility_page > docs/reference/compatibility.md`.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from dataclasses import dataclass

from trainingkit.core.errors import ConfigError


class Feature(enum.Enum):
    """A setting or circumstance of a run. The value is its label in messages and in the documentation."""

    SHARD = "parallel.shard"
    CONTEXT = "parallel.context"
    TENSOR = "parallel.tensor"
    PIPELINE = "parallel.pipeline"
    EXPERT = "parallel.expert"
    ZBV = "parallel.schedule = 'zbv'"
    BOUNDARY = "parallel.boundary"
    RECOMPUTE = "parallel.recompute"
    SELECTIVE = "parallel.recompute = 'selective'"
    BUDGET = "memory.budget"
    CODEC = "a fixed sync.codec"
    AUTO_CODEC = "sync.codec = 'auto'"
    LOCAL_STEPS = "sync.codec = 'every(H)'"
    STREAM = "sync.codec = 'stream(H)'"
    HIDDEN = "sync.codec starting with 'hidden'"
    ADAPTIVE_FORMATS = "sync.adaptive"
    JOURNAL = "journal.steps"
    AUTO_BALANCE = "balance = 'auto'"
    FIXED_BALANCE = "balance = [...]"
    BF16 = "precision.compute = 'bf16'"
    FP16 = "precision.compute = 'fp16'"
    FP8 = "fp8 matmuls"
    BF16_WEIGHTS = "precision.weights = 'bf16'"
    SMALL_STATES = "optimizer.states = '8bit'"
    MUON = "optimizer.kind = 'muon'"
    LORA = "lora.rank"
    QUANTIZED = "model.quantization"
    INT8 = "precision.frozen = 'int8'"
    PER_HOST_DATA = "data.per_host"
    SPIKES = "step.spikes = 'undo'"
    TUNE = "run.tune"
    COMPILE = "run.compile = 'on'"
    AUTO_COMPILE = "run.compile = 'auto'"
    PACKING = "batch.packing"
    GLOBAL_BATCH = "batch.global"
    ACCUMULATE = "step.accumulate"
    FUSED = "run.fused_kernels"
    GPU_ATTENTION = "model.attn_implementation other than 'sdpa' or 'eager'"
    RESTARTS = "run.restarts"
    MIN_WORKERS = "run.min_workers"
    GRACE = "run.grace_s"
    MIN_HOSTS = "membership.min_hosts"
    RESTART_ON_FAILURE = "membership.on_failure = 'restart'"
    SINGLE_REPLICA = "a single replica"
    SINGLE_SPLIT_REPLICA = "a single model-parallel replica"

    # The configuration alone does not determine these. The code that observes one passes it in.
    ATTACH = "attach()"
    COMPRESS = "compress()"
    NO_OPTIMIZER = "compress() without an optimizer"
    UNTRAINED_PART = "a pipeline stage or shard that has nothing to compress"
    HOST_RANGE = "--hosts MIN:MAX"
    HOSTS_SHARE_REPLICA = "a single replica that spans all hosts"
    OWN_LAUNCHER = "workers that TrainingKit starts"
    ISLANDS = "sync.islands"
    CHANGING_FORMATS = "fp16 or emulated formats that precision.compute chooses at run time"
    NO_BLOCKS = "a model without repeated blocks"
    NO_TENSOR_PLAN = "a model without a tensor-parallel plan"
    TIED = "tied embeddings"
    SIDE_LOSS = "a custom auxiliary loss"

    @property
    def is_setting(self) -> bool:
        """Whether the label starts with a recipe key."""
        return "." in self.value.partition(" ")[0] or " = " in self.value


F = Feature
"""Keeps the table below short."""


class Status(enum.Enum):
    """What happens to a run that matches a rule."""

    DEGRADED = "degraded"
    REFUSED = "refused"


@dataclass(frozen=True)
class Rule:
    """A limit on one feature when it is combined with others.

    Args:
        feature: The feature that is limited.
        others: The rule applies together with any of these. If empty, it needs no other feature.
        effect: One sentence that says what happens, or why the run is refused.
        alternative: One sentence that says what to do instead.
        also: A third feature that must be present.
        unless: A feature that lifts the rule.
        at_run_time: Whether the limit is reported when it is reached during the run, instead of at startup.
    """

    status: Status
    feature: Feature
    others: tuple[Feature, ...]
    effect: str
    alternative: str
    also: Feature | None = None
    unless: Feature | None = None
    at_run_time: bool = False

    def matches(self, used: Collection[Feature]) -> bool:
        """Return whether the rule applies to a run that uses these features."""
        return (
            self.feature in used
            and (not self.others or any(other in used for other in self.others))
            and (self.also is None or self.also in used)
            and self.unless not in used
        )

    def combination(self, used: Collection[Feature] | None = None) -> str:
        """Name the features in `used` that trigger the rule, or all of the rule's features if `used` is None."""
        labels = [other.value for other in self.others if used is None or other in used]
        text = self.feature.value + (f" and {self.also.value}" if self.also else "")
        if labels:
            text += " with " + (" or " if used is None else " and ").join(labels)
        return text + (f" without {self.unless.value}" if self.unless else "")


MESH = (F.SHARD, F.CONTEXT, F.TENSOR, F.PIPELINE, F.EXPERT)
SPLIT_WEIGHTS = (F.SHARD, F.CONTEXT, F.TENSOR, F.EXPERT)

BUDGET_OVERRIDES_RECOMPUTE = Rule(
    Status.DEGRADED,
    F.RECOMPUTE,
    (F.BUDGET,),
    "The budget alone decides which blocks are checkpointed.",
    "Remove one of the two settings.",
)
SELECTIVE_BECOMES_FULL = Rule(
    Status.DEGRADED,
    F.SELECTIVE,
    (F.ZBV,),
    "Blocks are checkpointed in full, because this schedule runs backward through them more than once.",
    "Set parallel.schedule = '1f1b' for selective checkpointing.",
)
NO_TUNING = Rule(
    Status.DEGRADED,
    F.TUNE,
    (F.ATTACH,),
    "The model is not compiled and the thread count is not tuned.",
    "Set run.threads to choose the thread count.",
)
NO_AUTO_COMPILE = Rule(
    Status.DEGRADED,
    F.AUTO_COMPILE,
    (F.QUANTIZED, F.INT8),
    "The model is not compiled.",
    "Keep the frozen weights in 16 or 32 bits, or set run.compile = 'off'.",
)
NO_COMPILE = Rule(
    Status.DEGRADED,
    F.COMPILE,
    (*NO_TUNING.others, *NO_AUTO_COMPILE.others, F.NO_BLOCKS),
    "The model is not compiled.",
    "Use a model with repeated blocks, whose weights have 16 or 32 bits. A script can call torch.compile.",
)
NO_INT8 = Rule(
    Status.DEGRADED,
    F.INT8,
    (*SPLIT_WEIGHTS, F.QUANTIZED, F.FP8, F.CHANGING_FORMATS, F.ATTACH),
    "Frozen weights do not use int8.",
    "Use a recipe with an unsharded, unquantized base, and set precision.compute to bf16, fp16 or fp32.",
)
AUTO_STAYS_SYNCHRONOUS = Rule(
    Status.DEGRADED,
    F.AUTO_CODEC,
    (F.UNTRAINED_PART,),
    "The compression level is chosen automatically, but local steps are never used.",
    "On a very slow link, choose an every(H) codec.",
)

HOST_RANGE_RESTARTS = Rule(
    Status.DEGRADED,
    F.HOST_RANGE,
    (F.HOSTS_SHARE_REPLICA, F.RESTART_ON_FAILURE),
    "When a host is lost, the others restart from the newest snapshot on a valid mesh. The first host must survive, "
    "and no host can join later.",
    "Start with at least two replicas, and leave membership.on_failure at 'continue'.",
)

RULES: tuple[Rule, ...] = (
    Rule(
        Status.REFUSED,
        F.PER_HOST_DATA,
        (F.CONTEXT, F.TENSOR, F.PIPELINE),
        "Context-parallel, tensor-parallel and pipeline-parallel ranks must read the same samples.",
        "Copy the same data to all hosts, or use parallel.shard.",
    ),
    Rule(
        Status.DEGRADED,
        F.PER_HOST_DATA,
        (F.AUTO_BALANCE, F.FIXED_BALANCE),
        "All ranks take batches of equal size, because samples cannot move between hosts.",
        "Set balance = 'off'.",
    ),
    Rule(
        Status.REFUSED,
        F.SMALL_STATES,
        (F.MUON,),
        "Muon does not support 8-bit optimizer states.",
        "Remove optimizer.states, or set optimizer.kind = 'adamw'.",
    ),
    Rule(
        Status.REFUSED,
        F.BUDGET,
        (F.EXPERT,),
        "A memory budget does not support expert parallelism.",
        "Set parallel.recompute = 'full' or 'selective' instead, or use parallel.shard or parallel.pipeline.",
    ),
    Rule(
        Status.REFUSED,
        F.FIXED_BALANCE,
        SPLIT_WEIGHTS,
        "The ranks of one replica cannot take unequal batch shares.",
        "Remove balance, add a replica, or use parallel.pipeline, which gives faster ranks more layers.",
        also=F.SINGLE_REPLICA,
        unless=F.PIPELINE,
    ),
    Rule(
        Status.REFUSED,
        F.ZBV,
        (F.TIED,),
        "This schedule puts the first and last stage on one rank, where they cannot share a parameter.",
        "Set parallel.schedule = '1f1b' or 'interleaved'.",
    ),
    Rule(
        Status.REFUSED,
        F.NO_TENSOR_PLAN,
        (F.TENSOR, F.EXPERT),
        "Tensor and expert parallelism need a transformers model that has a plan for them.",
        "Use parallel.shard, which works with any model.",
    ),
    Rule(
        Status.REFUSED,
        F.NO_BLOCKS,
        (F.PIPELINE,),
        "The model has fewer blocks than the pipeline has stages.",
        "Put the model's layers in an nn.ModuleList or nn.Sequential, or use parallel.shard.",
    ),
    Rule(
        Status.REFUSED,
        F.HIDDEN,
        MESH,
        "The hidden exchange needs the whole model on every rank.",
        "Remove the prefix 'hidden' from the codec, or use whole replicas.",
    ),
    Rule(
        Status.REFUSED,
        F.HIDDEN,
        (F.NO_OPTIMIZER,),
        "The hidden exchange needs the optimizer for its trial steps.",
        "Pass optimizer= to compress.",
    ),
    Rule(
        Status.REFUSED,
        F.HIDDEN,
        (F.ADAPTIVE_FORMATS,),
        "Number formats cannot be chosen per bucket while an exchange is in flight.",
        "Remove sync.adaptive.",
    ),
    Rule(
        Status.REFUSED,
        F.BUDGET,
        (F.CONTEXT,),
        "Context ranks must checkpoint the same blocks, but a memory budget decides that on each rank.",
        "Set parallel.recompute = 'full' or 'selective' instead.",
    ),
    Rule(
        Status.REFUSED,
        F.GPU_ATTENTION,
        (F.CONTEXT,),
        "Context parallelism calls PyTorch's attention kernels, which include flash attention.",
        "Remove model.attn_implementation.",
    ),
    BUDGET_OVERRIDES_RECOMPUTE,
    SELECTIVE_BECOMES_FULL,
    Rule(
        Status.DEGRADED,
        F.NO_BLOCKS,
        (F.RECOMPUTE, F.BUDGET),
        "No activations are checkpointed.",
        "Put the model's layers in an nn.ModuleList or nn.Sequential.",
    ),
    NO_TUNING,
    NO_AUTO_COMPILE,
    Rule(
        Status.DEGRADED,
        F.AUTO_COMPILE,
        (F.NO_BLOCKS,),
        "There are no blocks to compile.",
        "Put the model's layers in an nn.ModuleList or nn.Sequential.",
        at_run_time=True,
    ),
    NO_COMPILE,
    NO_INT8,
    Rule(
        Status.DEGRADED,
        F.FP16,
        (*MESH, F.LOCAL_STEPS, F.HIDDEN),
        "A batch whose gradients overflow is skipped instead of being recomputed in fp32.",
        "Set precision.compute = 'bf16' if the device supports it.",
    ),
    AUTO_STAYS_SYNCHRONOUS,
    Rule(
        Status.DEGRADED,
        F.AUTO_CODEC,
        (F.NO_OPTIMIZER,),
        "The compression level is chosen automatically, but local steps need the optimizer.",
        "On a very slow link, pass optimizer= to compress.",
    ),
    Rule(
        Status.DEGRADED,
        F.AUTO_BALANCE,
        SPLIT_WEIGHTS,
        "The ranks of one replica get equal batches, whatever their speed.",
        "On unequal machines, use several replicas or parallel.pipeline.",
        also=F.SINGLE_REPLICA,
        unless=F.PIPELINE,
    ),
    Rule(
        Status.DEGRADED,
        F.JOURNAL,
        (F.ISLANDS, F.HIDDEN),
        "No journal is written, so a failed run resumes from its newest snapshot.",
        "Lower snapshot.every to lose fewer steps.",
        at_run_time=True,
    ),
    Rule(
        Status.DEGRADED,
        F.JOURNAL,
        (F.AUTO_CODEC, F.LOCAL_STEPS),
        "every(H) records only sync rounds. With 'auto', replay ends at an uncompressed, hidden or local step.",
        "Use a fixed gradient codec to record every step.",
        at_run_time=True,
    ),
    Rule(
        Status.DEGRADED,
        F.SPIKES,
        (F.LOCAL_STEPS, F.HIDDEN, F.ATTACH),
        "Spikes are skipped, but repeated spikes do not trigger a rollback.",
        "Roll back with `trainingkit recover`.",
        at_run_time=True,
    ),
    Rule(
        Status.DEGRADED,
        F.SPIKES,
        (F.PIPELINE,),
        "Spikes are detected in the gradient norm only, not in the loss, except in local steps.",
        "Use parallel.shard to detect both.",
    ),
    Rule(
        Status.DEGRADED,
        F.SIDE_LOSS,
        (F.PIPELINE,),
        "Only the blocks' output crosses stages. The model is refused if that changes its first loss or gradients.",
        "Use parallel.shard or parallel.tensor.",
    ),
    Rule(
        Status.DEGRADED,
        F.BOUNDARY,
        (),
        "The setting has no effect.",
        "Use sync.codec to compress gradients.",
        unless=F.PIPELINE,
    ),
    Rule(
        Status.DEGRADED,
        F.MIN_WORKERS,
        (F.SINGLE_SPLIT_REPLICA,),
        "After a failure all workers restart from the newest snapshot, if run.restarts allows.",
        "Use enough workers for two replicas, so that one of them can continue.",
    ),
    HOST_RANGE_RESTARTS,
    Rule(
        Status.DEGRADED,
        F.MIN_HOSTS,
        (F.RESTART_ON_FAILURE, F.OWN_LAUNCHER),
        "The setting has no effect.",
        "With `trainingkit train`, pass --hosts MIN:MAX. Under another launcher, remove membership.on_failure.",
    ),
    Rule(
        Status.DEGRADED,
        F.ATTACH,
        (F.RESTARTS, F.MIN_WORKERS, F.GRACE),
        "Launcher settings have no effect, because TrainingKit does not start the script's workers.",
        "Set membership.min_hosts, or use torchrun's options, such as --max-restarts and --nnodes MIN:MAX.",
    ),
    Rule(
        Status.REFUSED,
        F.QUANTIZED,
        SPLIT_WEIGHTS,
        "4-bit weights cannot be sharded.",
        "Use replicas or parallel.pipeline, or replace model.quantization with precision.weights = 'bf16'.",
    ),
    Rule(
        Status.REFUSED,
        F.QUANTIZED,
        (),
        "4-bit weights cannot be trained.",
        "Set lora.rank, or remove model.quantization.",
        unless=F.LORA,
    ),
    Rule(
        Status.DEGRADED,
        F.FP8,
        (F.QUANTIZED,),
        "4-bit layers do not compute in fp8.",
        "Set precision.compute = 'bf16'.",
    ),
    Rule(
        Status.DEGRADED,
        F.GLOBAL_BATCH,
        (F.PER_HOST_DATA,),
        "The global batch is rounded so that it can be divided equally, and samples are not dealt by length.",
        "Make batch.global a multiple of the number of data-parallel ranks.",
        at_run_time=True,
    ),
    Rule(
        Status.DEGRADED,
        F.ACCUMULATE,
        (F.GLOBAL_BATCH,),
        "Accumulation divides a step into smaller micro-batches, and does not add samples to it.",
        "For a larger batch, raise batch.global, or replace it with batch.size.",
    ),
)


def check_features(used: Collection[Feature]) -> list[str]:
    """Return the notices for a set of features, or raise ConfigError if a rule refuses it."""
    matched = [rule for rule in RULES if rule.matches(used)]
    for rule in matched:
        if rule.status is Status.REFUSED:
            setting = next(each.value for each in (rule.feature, *rule.others) if each in used and each.is_setting)
            raise ConfigError(
                rule.effect,
                field=setting.partition(" ")[0],
                found=rule.combination(used),
                expected="a combination that docs/reference/compatibility.md lists as supported",
                next_step=rule.alternative,
            )
    return [notice(rule, used) for rule in matched if not rule.at_run_time]


def notice(rule: Rule, used: Collection[Feature]) -> str:
    """Format the notice for a combination of features that works only with limits."""
    return f"Note: {rule.combination(used)}: {rule.effect} {rule.alternative}"
