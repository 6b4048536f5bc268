"""The planner's core types: the training job and what it trains, the framework's capabilities, and the layout.

A user states the features of the software as a `Stack`, which translates them to the cost model's `Software`.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, Literal, get_args

from trainingkit.core.errors import ConfigError
from trainingkit.planner.models import ConvNet, Model, Transformer

Recompute = Literal["none", "selective", "full"]
Fp8Scaling = Literal["delayed", "tensorwise", "rowwise", "blockwise"]

MIN_COMPRESSED_ELEMENTS = 4096
"""Smaller tensors are sent in bf16, as in `sync.parameters`."""
MAX_LORA_RANK = 4096
BOUNDARY_BYTES = {"bf16": 2.0, "int8": 1.06, "int4": 0.56, "int4-rotated": 0.6}
"""Bytes per activation for each `parallel.boundary`, including block scales."""
SLOW_BPS = 500e6
"""Below this link rate, `parallel.boundary = "auto"` chooses int8.

It is about the rate at which a consumer GPU produces fp32 activations with half of a 7B model.
"""

CHUNKED_VOCABULARY = 1 << 14
"""From this vocabulary size, the trainer's default loss is chunked, as in `models.chunked_loss`."""

FP8_SCALINGS: tuple[Fp8Scaling, ...] = get_args(Fp8Scaling)


@dataclass(frozen=True)
class Software:
    """The performance characteristics of a training framework. The defaults describe a current one.

    Args:
        flash: Attention is fused and does not store the score matrix.
        fused: Chains of elementwise operations run as one kernel.
        overlap: Gradient communication overlaps backward, and parameter gathers overlap the next forward.
        tp_overlap: Fraction of tensor-parallel communication that overlaps matmuls.
        expert_overlap: Fraction of expert communication that overlaps other work.
        blocking_p2p: A pipeline stage blocks until its send completes.
        host_us: Launch overhead per kernel, in microseconds.
        fp32_grads: Gradients are accumulated and sent in fp32.
        gemm_share: Fraction of the best matmul throughput that a long run sustains; see `cost.chip`.
        attention_share: Speed of its fused attention relative to the best kernels.
        accumulate_passes: Memory passes needed to accumulate one micro-batch's gradients.
        scatter_sends: Each tensor-parallel rank sends only its slice of the activations to the next stage.
        layer_wait_s: Fixed delay per layer and micro-batch in backward, in seconds.
        wide_norms: Norms, rotary embeddings and activations keep fp32 copies, as in eager PyTorch.
        logit_bytes: Bytes per logit: 12 for an unfused loss (16- and 32-bit copies with gradients), 8 for Megatron's
            in-place loss, and 4 for a fused loss that keeps the logits in 16 bits.
        double_grads: fp32 accumulators are kept in addition to the 16-bit gradients.
        flat_gathers: Sharded parameters are gathered one tensor at a time over one NIC, with little overlap.
        sequence_parallel: Layouts may use sequence parallelism.
        fp8_scaling: The scaling recipe of fp8 matmuls; see `cost.chip.FP8_COSTS`.
        fused_loss: The loss runs as few fused kernels. If None, this follows `fused` and `flash`.
        fsdp2: The framework is built on FSDP2, even in a pipeline that keeps its parameters gathered.
    """

    flash: bool = True
    fused: bool = True
    overlap: bool = True
    tp_overlap: float = 0.6
    expert_overlap: float = 0.4
    blocking_p2p: bool = False
    host_us: float = 6.0
    fp32_grads: bool = True
    gemm_share: float = 0.92
    attention_share: float = 1.0
    accumulate_passes: float = 1.0
    layer_wait_s: float = 0.0
    wide_norms: bool = False
    logit_bytes: float = 8.0
    double_grads: bool = False
    flat_gathers: bool = False
    scatter_sends: bool = True
    sequence_parallel: bool = True
    fp8_scaling: Fp8Scaling = "delayed"
    fused_loss: bool | None = None
    fsdp2: bool = False


_DEFAULT = Software()


_COMPILE: dict[bool, dict[str, Any]] = {
    True: {"fused": True, "wide_norms": False, "host_us": _DEFAULT.host_us},
    False: {"fused": False, "wide_norms": True, "host_us": 12.0},
}


@dataclass(frozen=True)
class Stack:
    """The features of the training software. `None` keeps the default, which describes Megatron-Core.

    Args:
        sequence_parallel: Whether the software supports sequence parallelism.
        tp_overlap: Whether tensor-parallel collectives overlap with matmuls. This needs sequence parallelism.
        fp8_scaling: "delayed", "tensorwise", "rowwise" or "blockwise".
        fused_loss: Whether the loss avoids fp32 copies of the logits, as compiled and chunked losses do.
        compile: Whether elementwise operations are fused, by `torch.compile` or by custom kernels.

    Raises:
        ConfigError: If a value is invalid or two values contradict each other.
    """

    sequence_parallel: bool | None = None
    tp_overlap: bool | None = None
    fp8_scaling: Fp8Scaling | None = None
    fused_loss: bool | None = None
    compile: bool | None = None

    def __post_init__(self) -> None:
        for name, value in self.stated().items():
            choices = FP8_SCALINGS if name == "fp8_scaling" else (True, False)
            if value not in choices:
                raise ConfigError(
                    f"`{name}` has an invalid value.",
                    field=f"stack.{name}",
                    found=repr(value),
                    expected="one of " + ", ".join(map(repr, choices)),
                    next_step="Choose one of these, or omit the setting.",
                )
        if self.tp_overlap and self.sequence_parallel is False:
            raise ConfigError(
                "Tensor-parallel overlap needs sequence parallelism.",
                field="--tp-overlap",
                found="--tp-overlap with --no-sequence-parallel",
                expected="sequence parallelism, whose all-gathers and reduce-scatters are what overlaps",
                next_step="Remove one of the two settings.",
            )

    def stated(self) -> dict[str, Any]:
        """Return the settings that are not `None`."""
        return {name: value for name, value in asdict(self).items() if value is not None}

    def software(self, precision: str, base: Software = _DEFAULT) -> Software:
        """Return a copy of `base`, overridden by this stack's settings that are not `None`.

        Raises:
            ConfigError: If `fp8_scaling` is set and `precision` is not "fp8".
        """
        if self.fp8_scaling and precision != "fp8":
            raise ConfigError(
                "`--fp8-scaling` applies only to fp8 training.",
                field="--fp8-scaling",
                found=f"{self.fp8_scaling} with precision {precision}",
                expected="--precision fp8",
                next_step="Add --precision fp8, or remove --fp8-scaling.",
            )
        changes = self.stated()
        if self.compile is not None:
            changes |= _COMPILE[changes.pop("compile")]
        if self.tp_overlap is not None:
            changes["tp_overlap"] = _DEFAULT.tp_overlap if self.tp_overlap else 0.0
        if self.tp_overlap:
            changes["sequence_parallel"] = True
        if self.fused_loss is not None:
            changes["logit_bytes"] = 4.0 if self.fused_loss else 12.0
        return replace(base, **changes)


def trainer_stack(stated: Stack | None, precision: str, *, compiles: bool, sequence_parallel: bool) -> Stack:
    """Return the features of `trainingkit train`, except for those that the user has stated."""
    changes = stated.stated() if stated else {}
    own = Stack(
        sequence_parallel=sequence_parallel or bool(changes.get("tp_overlap")),
        tp_overlap=False,
        fp8_scaling="tensorwise" if precision == "fp8" else None,
        compile=compiles,
    )
    return replace(own, **changes)


def stack_table(software: Software, precision: str) -> dict[str, Any]:
    """Return the features that a prediction assumes, as keyword arguments of `Stack`."""
    return Stack(
        sequence_parallel=software.sequence_parallel,
        tp_overlap=software.sequence_parallel and software.tp_overlap > 0,
        fp8_scaling=software.fp8_scaling if precision == "fp8" else None,
        fused_loss=software.fused_loss,
        compile=software.fused,
    ).stated()


@dataclass(frozen=True)
class Trainable:
    """The number of parameters that receive gradients.

    Args:
        embeddings: How many of them are in embeddings and the output head.
        small: How many are in vectors and small matrices, which no codec compresses.
        lora_rank: The rank of the adapters, or 0.
    """

    parameters: int
    embeddings: int = 0
    small: int = 0
    lora_rank: int = 0


@dataclass(frozen=True)
class TrainerSettings:
    """The settings of `trainingkit train` that affect a prediction.

    Args:
        balanced: Faster replicas take more samples.
        islands: A host's ranks sum their gradients before compressing them.
        keeps_sync: The layouts describe the recipe's own `sync.codec`, so a plan must not override it.
        pretrained: The model may have pretrained weights. Otherwise LoRA is not offered as an alternative.
        weight_bytes: Bytes per stored weight, or None if no recipe decides this.
        boundary_bytes: Bytes per activation that is sent between pipeline stages.
        fill: The mean padded length of a batch, as a fraction of the longest sample.
        frozen_bytes: Mean bytes per frozen weight on the device, if a 16-bit, 4-bit or streamed base changes that.
        auto_boundary: Whether a pipeline sends int8 over a slow link, overriding `boundary_bytes`.
        eager_bytes: The host memory in which every rank first builds the whole model, if it does.
        chunked_loss: The loss holds the logits of only a few tokens at a time.
        orthogonalized: The shapes [matrices, out, in] of the weights that Muon updates, each with their number.
        overrides_recipe: A plan also sets the codec and the LoRA rank if it uses none. This is false for a plan that
            was made without a recipe, which says nothing about them.
    """

    balanced: bool = True
    islands: bool = True
    keeps_sync: bool = False
    pretrained: bool = True
    weight_bytes: int | None = None
    boundary_bytes: float = 4.0
    fill: float = 1.0
    frozen_bytes: float | None = None
    auto_boundary: bool = False
    eager_bytes: int = 0
    chunked_loss: bool = False
    orthogonalized: tuple[tuple[tuple[int, int, int], int], ...] = ()
    overrides_recipe: bool = True


@dataclass(frozen=True)
class TrainingJob:
    """A training job: the model, the batch size and the precision.

    Args:
        seq: Tokens per sample, or 1 for images.
        global_batch: Samples per optimizer step.
        state_bytes: Optimizer state bytes per parameter. The default counts an fp32 master weight and two moments.
        trainable: What is trained, or None for all weights.
        compress_embeddings: The codec also applies to embeddings and the head, as with `sync.embeddings`.
        trainer: Set if `trainingkit train` runs the job. Its rank order and overlap are then modeled.
    """

    model: Model
    seq: int
    global_batch: int
    precision: str = "bf16"
    software: Software = field(default_factory=Software)
    state_bytes: float = 12
    trainable: Trainable | None = None
    compress_embeddings: bool = False
    trainer: TrainerSettings | None = None

    @cached_property
    def trained_share(self) -> float:
        """The trained parameters as a fraction of the model's."""
        return min(1.0, self.trainable.parameters / self.model.params()) if self.trainable else 1.0

    @property
    def lora_rank(self) -> int:
        """The rank of the adapters, or 0."""
        return self.trainable.lora_rank if self.trainable else 0

    @property
    def frozen_bytes(self) -> int:
        """Bytes per weight that is not trained."""
        return (self.trainer.weight_bytes if self.trainer else None) or self.width

    def expert_tp(self, tp: int, ep: int) -> int:
        """Return how many tensor-parallel ranks split the routed experts. Our trainer splits them only if `ep > 1`."""
        return 1 if self.trainer and ep == 1 else tp

    @property
    def width(self) -> int:
        """Bytes per element of the activations and compute weights."""
        return 4 if self.precision in ("fp32", "tf32") else 2

    @property
    def residual_bytes(self) -> int:
        """Bytes per element of the hidden states between layers. Under autocast, they have the embedding's dtype."""
        return max(self.width, self.trainer.weight_bytes or 4) if self.trainer else self.width

    def keeps_gathered(self, layout: Layout) -> bool:
        """Return whether FSDP keeps whole parameters and gradients during a step, as in PyTorch's pipelines."""
        return self.trainer is not None and layout.pp > 1 and layout.shard == 3

    def exchanged_heads(self, tp: int, cp: int) -> float:
        """Return the query, key, value and output heads per token that a rank sends to and from its context group."""
        assert isinstance(self.model, Transformer)
        # Key-value heads are repeated until every rank gets one.
        return 2 * self.model.heads / tp + 2 * max(self.model.kv_heads / tp, cp)

    @property
    def grad_bytes(self) -> int:
        """Bytes per gradient element as it is accumulated and sent."""
        return 4 if self.software.fp32_grads or self.width == 4 else 2

    @property
    def kept_grad_bytes(self) -> int:
        """Bytes per gradient element in memory, including any separate 16-bit copy."""
        return self.grad_bytes + (2 if self.software.double_grads and self.software.fp32_grads else 0)

    @property
    def drops(self) -> bool:
        """Whether the cost model includes dropout: true for older models on frameworks without fused attention."""
        return isinstance(self.model, Transformer) and self.model.dropout and not self.software.flash

    @property
    def is_conv(self) -> bool:
        """Whether the model is a convolutional one."""
        return isinstance(self.model, ConvNet)

    @property
    def tokens(self) -> int:
        """Tokens (or images) of an optimizer step."""
        return self.global_batch * self.seq


@dataclass(frozen=True, order=True)
class Layout:
    """How a model is partitioned across devices and scheduled.

    Args:
        tp, pp, dp, cp, ep: Degrees of tensor, pipeline, data, context and expert parallelism. Experts are
            distributed over the `dp * cp` ranks.
        micro_batch: Samples per forward pass of one replica.
        schedule: An entry of `schedule.SCHEDULES`.
        virtual: Virtual stages (layer chunks) per pipeline rank.
        recompute: The activation checkpointing mode.
        shard: ZeRO stage: 0 none, 1 optimizer states, 2 also gradients, 3 also parameters.
        shard_group: Ranks per sharding group, or 0 for the whole data-parallel group.
        sequence_parallel: Split the activations that tensor parallelism would replicate along the sequence.
        codec: The compression between replicas.
        every, tau: Steps between sync rounds, and steps that a round overlaps with.
    """

    tp: int = 1
    pp: int = 1
    dp: int = 1
    cp: int = 1
    ep: int = 1
    micro_batch: int = 1
    schedule: str = "1f1b"
    virtual: int = 1
    recompute: Recompute = "none"
    shard: int = 0
    shard_group: int = 0
    sequence_parallel: bool = False
    codec: str = "none"
    every: int = 1
    tau: int = 0

    @property
    def replicas(self) -> int:
        """The number of complete copies of the training state. Codecs and local steps apply between them."""
        return self.dp * self.cp // self.shard_over

    @property
    def is_plain(self) -> bool:
        """Whether each device holds the whole model and optimizer."""
        return self.tp == self.pp == self.cp == self.ep == 1 and not self.shard

    @property
    def devices(self) -> int:
        """The number of devices used."""
        return self.tp * self.pp * self.dp * self.cp

    def micro_batches(self, global_batch: int) -> int:
        """Return the number of micro-batches per replica and step."""
        return max(1, round(global_batch / (self.dp * self.micro_batch)))

    @property
    def shard_over(self) -> int:
        """The number of ranks in a sharding group."""
        return (self.shard_group or self.dp * self.cp) if self.shard else 1


def trainable_counts(job: TrainingJob) -> Trainable:
    """Return the job's trainable parameter counts. If the job specifies none, all weights count as trainable."""
    if job.trainable is not None:
        return job.trainable
    model = job.model
    if not isinstance(model, Transformer):
        return Trainable(model.params())
    ends = model.embedding_params + model.head_params
    return Trainable(model.params(), embeddings=ends, small=2 * model.layers * model.norm_params)


def lora_trainable(model: Model, rank: int) -> Trainable:
    """Count adapters on the attention and MLP projections. Routed experts get none.

    Raises:
        ConfigError: If the rank is out of range or the model is not a transformer.
    """
    if not isinstance(model, Transformer) or not 0 < rank <= MAX_LORA_RANK:
        raise ConfigError(
            "`--lora` needs a transformer and a valid rank.",
            field="--lora",
            found=f"{rank} for {model.name}",
            expected=f"a rank from 1 to {MAX_LORA_RANK}, and a transformer",
            next_step="Use for example --lora 8, or omit it to train all weights.",
        )
    hidden, ffn = model.hidden, model.shared_ffn if model.experts else model.ffn
    widths = 2 * [hidden, model.heads * model.head_size] + 2 * [hidden, model.kv_heads * model.head_size]
    widths += (3 if model.gated else 2) * [hidden, ffn] if ffn else []
    small = sum(width for width in widths if rank * width < MIN_COMPRESSED_ELEMENTS)
    return Trainable(model.layers * rank * sum(widths), small=model.layers * rank * small, lora_rank=rank)
