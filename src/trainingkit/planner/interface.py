"""The planner's public API: rank the parallel layouts of a model on a cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Literal

from trainingkit.core.choices import match_choice
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.registry import unknown_name_error
from trainingkit.core.units import parse_rate, report_reading
from trainingkit.planner.cluster import Cluster, cluster_of, load_cluster
from trainingkit.planner.cluster.loading import SHORTHAND_FORM, from_shorthand
from trainingkit.planner.cluster.spec import fastest_hosts, with_link
from trainingkit.planner.explain import Alternative, Neighbor, alternatives, neighbors, reasons
from trainingkit.planner.failures import FailureEstimate, estimate_failures
from trainingkit.planner.layout import (
    CHUNKED_VOCABULARY,
    Stack,
    TrainerSettings,
    TrainingJob,
    lora_trainable,
    trainer_stack,
)
from trainingkit.planner.models import Model, Transformer, find_model
from trainingkit.planner.search import Plan, SearchResult, Space, search
from trainingkit.planner.search.space import parse_fixed
from trainingkit.planner.trainable import has_sequence_parallel

MAX_COUNT = 10_000_000
PRECISIONS = ("bf16", "fp8", "fp16", "tf32", "fp32")
Objective = Literal["time", "cost"]
LARGE_PARAMS, LARGE_BATCH_TOKENS, SMALL_BATCH_TOKENS, IMAGE_BATCH = 1e10, 4_194_304, 1_048_576, 4096


@dataclass(frozen=True)
class Answer:
    """Ranked plans with their explanations.

    Args:
        job, cluster, space: The inputs of the search.
        found: The full search result.
    """

    job: TrainingJob
    cluster: Cluster
    found: SearchResult
    space: Space = field(default_factory=Space)

    @property
    def plans(self) -> list[Plan]:
        """The plans, best first."""
        return self.found.plans

    @property
    def best(self) -> Plan:
        """The top-ranked plan."""
        return self.found.plans[0]

    def reasons(self) -> list[str]:
        """Explain why the best plan wins and which rules excluded other layouts."""
        return reasons(self.found)

    def neighbours(self) -> list[Neighbor]:
        """Return the slowdown of each layout that differs from the best in one setting."""
        return neighbors(self.best, self.space)

    def alternatives(self) -> list[Alternative]:
        """Return plans on fewer hosts and, on a slow link, with a codec, local steps and LoRA. `fix` is ignored."""
        return self._alternatives

    def failures(self, mtbf_s: float) -> list[FailureEstimate]:
        """Model the best plan's recovery time and goodput if each host fails every `mtbf_s` seconds on average."""
        return estimate_failures(self.best, mtbf_s)

    @cached_property
    def _alternatives(self) -> list[Alternative]:
        return alternatives(self.best, self.space)


def plan(
    model: Any,
    cluster: str | Path | Mapping[str, Any] | Cluster,
    *,
    seq: int | None = None,
    global_batch: int | None = None,
    precision: str = "bf16",
    top: int = 10,
    objective: Objective = "time",
    fix: str = "",
    space: Space | None = None,
    stack: Stack | None = None,
    any_trainer: bool = False,
    lora: int = 0,
    compress_embeddings: bool = False,
    link: str | None = None,
    adapt: Callable[[TrainingJob], TrainingJob] | None = None,
    show: Callable[[float], None] | None = None,
) -> Answer:
    """Rank the layouts in which `trainingkit train` runs a model on a cluster.

    Args:
        model: A preset such as "llama3-70b", a Hugging Face `config.json`, or a module with a config.
        cluster: A cluster file, a mapping of its values, or a shorthand such as "h100:16x8" for 16 hosts of 8 GPUs.
        seq: Tokens per sample. Defaults to the model's context length, up to 8,192.
        global_batch: Samples per step. Defaults to about 4 million tokens, or 1 million for models below 10 billion
            parameters.
        precision: "bf16", "fp8", "fp16", "tf32" or "fp32".
        top: The number of plans to return.
        objective: "time" finds the fastest plan on all devices. "cost" also tries fewer hosts and finds the cheapest.
        fix: Layout settings to hold fixed, for example "tp=8, recompute=full".
        space: The options that the search may vary.
        stack: The features of the training software, such as `Stack(tp_overlap=False)`.
        any_trainer: Also list the layouts that `train` does not run, and assume Megatron-Core's kernels and rank order.
        lora: The rank of LoRA adapters on all linear layers, or 0 to train all weights.
        compress_embeddings: Also apply codecs to embeddings and the head, which are otherwise sent in bf16.
        link: The network rate of each host, such as "100mbit". It overrides the cluster's.
        adapt: Modifies the job before the search. Recipes use it to add their settings.
        show: Called with the fraction of the search that is complete.

    Raises:
        ConfigError, ModelError: If an argument is invalid or no plan fits. The error suggests the nearest setting that
            works.

    Example:
        answer = trainingkit.plan(model="llama3-70b", cluster="cluster.toml")
        print(answer.best.layout, answer.best.step_s)
    """
    shape, cluster = find_model(model), find_cluster(cluster)
    if link is not None:
        cluster = with_link(cluster, _parse_link_gbit(link))
    canonical = match_choice(precision, PRECISIONS)
    if canonical not in (None, precision):
        report_reading(precision, canonical)
    precision = canonical or precision
    if cluster.workers is not None:
        precision = cluster.workers.precision  # CPU workers train in the precision at which they were measured
    _check_arguments(precision, cluster, seq, global_batch, top)
    _check_seq_length(shape, seq)
    length = seq or (shape.seq if isinstance(shape, Transformer) else 1)
    trainer = None
    if not any_trainer:
        on_gpu = cluster.workers is None  # A run that is worth planning is long enough to be compiled there.
        stack = trainer_stack(stack, precision, compiles=on_gpu, sequence_parallel=has_sequence_parallel(shape))
        trainer = _default_settings(shape)
    software = (stack or Stack()).software(precision)
    job = TrainingJob(shape, length, global_batch or default_batch(shape, length, cluster.devices), precision, software)
    job = replace(job, trainable=lora_trainable(shape, lora) if lora else None, compress_embeddings=compress_embeddings)
    job = replace(job, trainer=trainer)
    job, space = adapt(job) if adapt else job, space or Space()
    run_search = partial(search, job, space=space, top=top, fixed=parse_fixed(fix) if fix else (), show=show)
    answer = (
        Answer(job, cluster, run_search(cluster)) if objective == "time" else _find_cheapest(job, cluster, run_search)
    )
    return replace(answer, space=space)


def _default_settings(model: Model) -> TrainerSettings:
    """Return the settings of a recipe that changes nothing."""
    is_chunked = isinstance(model, Transformer) and model.classes is None and model.vocab >= CHUNKED_VOCABULARY
    return TrainerSettings(auto_boundary=True, chunked_loss=is_chunked, overrides_recipe=False)


def _parse_link_gbit(text: str) -> float:
    gbit = parse_rate(text, field="--link") / 1e9
    if not gbit > 0:
        raise ConfigError(
            "`--link` must be above zero.", field="--link", found=repr(text), next_step="Write for example 100mbit."
        )
    return gbit


def find_cluster(source: str | Path | Mapping[str, Any] | Cluster) -> Cluster:
    """Resolve a file path, a mapping or a shorthand such as "h100:16x8" to a cluster."""
    if isinstance(source, Cluster):
        return source
    if isinstance(source, Mapping):
        return cluster_of(source)
    path = user_path(source)
    cluster = None if path.is_file() else from_shorthand(str(source))
    if cluster is None and not path.exists() and not (path.suffix or len(path.parts) > 1):
        raise ConfigError(
            "This is neither a cluster file nor a cluster shorthand.",
            field="--cluster",
            found=repr(str(source)),
            expected=f"a TOML file, or {SHORTHAND_FORM}",
            next_step="Write the number of hosts and of GPUs per host after the GPU name. docs/reference/parallel.md "
            "describes cluster files.",
        )
    return cluster or load_cluster(path)


def default_batch(model: Model, seq: int, devices: int) -> int:
    """Return a typical global batch size: a power of two times the odd factor of the device count."""
    tokens = LARGE_BATCH_TOKENS if model.params() > LARGE_PARAMS else SMALL_BATCH_TOKENS
    wanted = tokens // seq if isinstance(model, Transformer) else IMAGE_BATCH
    power_of_two = devices & -devices  # the largest that divides the device count
    batch = devices // power_of_two
    while batch * 2 <= max(wanted, devices) or batch % power_of_two:
        batch *= 2
    return batch


def _check_arguments(precision: str, cluster: Cluster, seq: int | None, batch: int | None, plan_count: int) -> None:
    if precision not in PRECISIONS:
        raise unknown_name_error("precision", precision, PRECISIONS, "--precision")
    if precision == "fp8" and not cluster.gpu.has("fp8"):
        raise ConfigError(
            f"{cluster.gpu.name} does not support fp8 matmuls.",
            field="--precision",
            found="'fp8'",
            expected="one of " + ", ".join(sorted(cluster.gpu.achievable)),
            next_step="Use --precision bf16.",
        )
    for option, value in (("--seq", seq), ("--global-batch", batch), ("--top", plan_count)):
        if value is not None and not 1 <= value <= MAX_COUNT:
            raise ConfigError(
                f"`{option}` must be positive and within the supported range.",
                field=option,
                found=str(value),
                expected=f"1 to {MAX_COUNT:,}",
                next_step="Omit it to use the default.",
            )


def _check_seq_length(shape: Model, seq: int | None) -> None:
    """Reject a sequence length beyond the model's learned position embeddings."""
    positions = shape.positions if isinstance(shape, Transformer) else 0
    if seq is None or not positions or seq <= positions:
        return
    raise ConfigError(
        "`--seq` exceeds the model's context length.",
        field="--seq",
        found=str(seq),
        expected=f"at most {positions}, the number of learned positions",
        next_step=f"Use --seq {positions}, or a configuration with more positions.",
    )


def _find_cheapest(job: TrainingJob, cluster: Cluster, run_search: Callable[[Cluster], SearchResult]) -> Answer:
    """Find the plan with the fewest device-seconds per sample, repeatedly halving the number of hosts."""
    if cluster.price_per_gpu_hour is None:
        raise ConfigError(
            "To compare costs, the cluster needs a price.",
            field="cluster.price_per_gpu_hour",
            found="nothing",
            expected="the price of one device for an hour",
            next_step="Add price_per_gpu_hour to the cluster file, or use --objective time.",
        )
    best: Answer | None = None
    nodes = cluster.host_count
    while nodes >= 1:
        fewer = fastest_hosts(cluster, nodes)
        try:
            answer = Answer(job, fewer, run_search(fewer))
        except ConfigError:
            if best is None and nodes == 1:
                raise
            answer = best
        if answer is not None and (best is None or _device_seconds(answer) < _device_seconds(best)):
            best = answer
        nodes //= 2
    assert best is not None
    return best


def _device_seconds(answer: Answer) -> float:
    return answer.best.step_s * answer.cluster.devices
