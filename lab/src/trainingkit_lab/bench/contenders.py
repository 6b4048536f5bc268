"""The contenders of the benchmarks: methods of synchronization, each of which wraps its own copy of a model.

A contender's name is its method, followed by optional parts after plus signs:

    every(4)|all|int4+muon(ns_steps=4)+fp32   local steps with int4, Muon with four iterations, fp32 compute
    plain+batch(2)                            plain DDP, two samples per step and host

The defaults are AdamW, the benchmark's batch size and the machine's default precision. "+normalised" is part of the
method. To add a method, register its builder in `CONTENDERS`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import torch
import torch.distributed as dist
from pydantic import Field
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torch.optim import Optimizer

from trainingkit.codec import parse
from trainingkit.codec.spec import bind_arguments, split_part
from trainingkit.core.errors import ConfigError
from trainingkit.core.registry import Registry
from trainingkit.core.ring import ring_bytes
from trainingkit.core.section import Section, check
from trainingkit.optim.registry import OPTIMIZERS
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.build import build_sync
from trainingkit.sync.build_local import build_local_steps
from trainingkit.sync.codec_setting import AUTO_CODEC
from trainingkit.sync.contract import Sync
from trainingkit.sync.every import PRESETS, Every, parse_every, takes_local_steps
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.parameters import trainable_elements

REFERENCE, PLAIN, BF16, UNDER_TEST = "none", "plain", "bf16", "squeezed"
"""The names of DDP without communication, with fp32 gradients, with bf16 gradients, and with the codec under test."""
TWIN_SUFFIX = " again"
TWIN = REFERENCE + TWIN_SUFFIX
"""A second copy of the reference, for the A/A test."""
ONE_BUCKET_MB = 1000
POWERSGD_DENSE_STEPS = 2
"""The number of initial uncompressed steps, which is the minimum that PowerSGD's hook allows."""
Compute = Literal["bf16", "fp32"]


@dataclass(frozen=True)
class BuildContext:
    """The inputs to a contender's builder.

    Attributes:
        group: A Gloo group of all ranks for this contender alone, so that its failure does not affect the others.
        codec: The codec of the contender `UNDER_TEST`.
        timeout_s: The timeout of one collective.
        max_every: The most local steps that codec "auto" may take between syncs, or None to let it decide.
    """

    group: dist.ProcessGroup
    codec: str
    timeout_s: float
    optimizer: Optimizer
    max_every: int | None = None

    @property
    def ranks(self) -> int:
        """The number of ranks."""
        return dist.get_world_size(self.group)


@dataclass(frozen=True)
class Contender:
    """One synchronization method under test.

    Attributes:
        label: The name in the results table.
        module: The module to call for forward.
        backward: Returns the context for forward and backward.
        finish: Ends the step after the optimizer update, and returns the bytes that this rank reports sending.
        close: Stops the contender's threads.
        communicates: False if ranks do not communicate, in which case its loss is not comparable.
        settled: Returns whether it has reached its steady state. Earlier trials are not measured.
        adapts_to_link: Whether it chooses its compression by link speed, and must warm up on the shaped link.
        final_label: Returns a more specific label at the end.
        sync: The TrainingKit synchronizer, if it uses one.
        period: The number of steps between exchanges. A trial covers whole periods.
        quiet_offset: Returns the offset into a period at which no message is in flight, where trials start.
        sync_period: Returns the period and the steps until a trial may start, if these vary.
        drain: Waits for messages in flight at the end of a trial.
        global_weights: Returns a context that swaps in the global model, for evaluation.
    """

    label: str
    module: nn.Module
    backward: Callable[[], AbstractContextManager[object]] = nullcontext
    finish: Callable[[], int] = lambda: 0
    close: Callable[[], None] = lambda: None
    communicates: bool = True
    settled: Callable[[], bool] = lambda: True
    adapts_to_link: bool = False
    final_label: Callable[[], str] | None = None
    sync: Sync | None = None
    period: int = 1
    quiet_offset: Callable[[], int] = lambda: 0
    sync_period: Callable[[], tuple[int, int]] | None = None
    drain: Callable[[], None] = lambda: None
    global_weights: Callable[[], AbstractContextManager[object]] = nullcontext


Builder = Callable[[nn.Module, BuildContext], Contender]
CONTENDERS: Registry[Builder] = Registry("contender", __name__)
"""The registry of builders. All ranks must build the same contenders in the same order."""


@dataclass(frozen=True)
class ContenderName:
    """A parsed contender name.

    Attributes:
        method: A registered contender, a codec, or every(H)|codec.
        optimizer: The optimizer table, as in a recipe.
        compute: The compute precision, or None for the machine's default.
        batch: Samples per step and host, or None for the benchmark's default.
    """

    method: str
    optimizer: dict[str, Any]
    compute: Compute | None
    batch: int | None


class _BatchPart(Section):
    samples: int = Field(ge=1, description="samples per step and host")


def parse_name(name: str, *, field: str = "--contenders") -> ContenderName:
    """Parse a contender name. Raise ConfigError for an invalid optimizer or batch size, or several optimizers."""
    method, *others = (part.strip() for part in name.split("+"))
    optimizers, compute, batch = [], None, None
    for part in others:
        if part == "normalised":
            method += f"+{part}"
        elif part in ("bf16", "fp32"):
            compute = part
        else:
            kind, arguments = split_part(part, field=field)
            place = f"{field}.{kind}"
            if kind == "batch":
                batch = check(_BatchPart, bind_arguments(_BatchPart, arguments, field=place), field=place).samples
            else:
                optimizers.append(
                    {"kind": kind, **bind_arguments(OPTIMIZERS.get(kind, field=field), arguments, field=place)}
                )
    if len(optimizers) > 1:
        raise ConfigError(
            "A contender can have only one optimizer.",
            field=field,
            found=repr(name),
            expected="at most one of " + ", ".join(OPTIMIZERS.names()),
            next_step="Remove the others from the name.",
        )
    return ContenderName(method, optimizers[0] if optimizers else {"kind": "adamw"}, compute, batch)


def find_builder(method: str) -> Builder:
    """Return the builder of a method such as "plain", "all|int3+normalised", "every(4)|all|int4" or "sparseloco".

    Raises:
        ConfigError: If the method is unknown or the codec is invalid.
    """
    is_codec = "|" in method
    if method in PRESETS.names() or (is_codec and takes_local_steps(method, field="--contenders")):
        parse_every(method, field="--contenders")
        return partial(local_steps, codec=method)
    if not is_codec:
        return CONTENDERS.get(method, field="--contenders")
    codec = method.removesuffix("+normalised")
    return partial(compressed, codec=str(parse(codec, field="--contenders")), normalize=codec != method)


def data_parallel(model: nn.Module, group: dist.ProcessGroup, **options: Any) -> DistributedDataParallel:
    """Wrap a model in DDP that broadcasts neither weights nor buffers, since all ranks use the same seed."""
    return DistributedDataParallel(model, process_group=group, init_sync=False, forward_sync_buffers=False, **options)


def bucketed_data_parallel(model: nn.Module, group: dist.ProcessGroup) -> DistributedDataParallel:
    """Wrap a model in DDP with the buckets that TrainingKit chooses. DDP reorders them during the warm-up."""
    return data_parallel(
        model, group, bucket_cap_mb=bucket_size_mb(trainable_elements(model)), gradient_as_bucket_view=True
    )


def dense_ring_bytes(model: nn.Module, ranks: int, *, element_bytes: int = 4) -> int:
    """Return the bytes that each rank sends in a ring all-reduce of all gradients."""
    elements = sum(p.numel() for p in model.parameters() if p.requires_grad)
    return round(ring_bytes(element_bytes * elements, ranks))


@CONTENDERS.register(REFERENCE)
def no_communication(model: nn.Module, context: BuildContext) -> Contender:
    """Wrap the model in DDP with gradient synchronization turned off, which is an upper bound on speed."""
    ddp = data_parallel(model, context.group)
    return Contender("no communication", ddp, backward=ddp.no_sync, communicates=False)


@CONTENDERS.register(PLAIN)
def plain_ddp(model: nn.Module, context: BuildContext) -> Contender:
    """Wrap the model in DDP with its defaults: fp32 gradients in 25 MB buckets."""
    sent_bytes = dense_ring_bytes(model, context.ranks)
    return Contender("plain DDP, fp32 wire", data_parallel(model, context.group), finish=lambda: sent_bytes)


@CONTENDERS.register(BF16)
def bf16_ddp(model: nn.Module, context: BuildContext) -> Contender:
    """Wrap the model in DDP with a custom bf16 all-reduce hook, since PyTorch's own hook refuses to run on Gloo."""
    ddp = data_parallel(model, context.group)
    ddp.register_comm_hook(context.group, _bf16_hook)
    sent_bytes = dense_ring_bytes(model, context.ranks, element_bytes=2)
    return Contender("DDP, bf16 wire", ddp, finish=lambda: sent_bytes)


def _bf16_hook(group, bucket):  # not annotated, because DDP rejects string annotations
    buffer = bucket.buffer()
    wire = buffer.mul(1.0 / dist.get_world_size(group)).to(torch.bfloat16)
    work = dist.all_reduce(wire, group=group, async_op=True)
    assert work is not None
    return work.get_future().then(lambda done: buffer.copy_(done.value()[0]))


def powersgd(model: nn.Module, context: BuildContext, *, rank: int, from_first_step: bool = False) -> Contender:
    """Wrap the model in DDP with PyTorch's PowerSGD hook (Vogels et al., 2019), with error feedback and warm start.

    With several buckets the hook aborts on Gloo, because ranks may start the buckets' collectives in different orders.
    This contender therefore uses one bucket, so its communication cannot overlap with backward.

    Args:
        from_first_step: Skip the two uncompressed steps, which take minutes for a large model on a slow link. The hook
            asks for them because DDP reorders its bucket after the first step. Its state is cleared there instead.
    """
    ddp = data_parallel(model, context.group, bucket_cap_mb=ONE_BUCKET_MB, gradient_as_bucket_view=False)
    state: Any = PowerSGDState(
        context.group, rank, start_powerSGD_iter=POWERSGD_DENSE_STEPS, batch_tensors_with_same_shape=from_first_step
    )
    if from_first_step:
        state.start_powerSGD_iter = 0
        state.orthogonalization_epsilon = 1e-8  # Half of LoRA's first gradients are zero, which would give NaN.
    ddp.register_comm_hook(state, powerSGD_hook)
    dense_bytes, counted = dense_ring_bytes(model, context.ranks), 0

    def finish() -> int:
        nonlocal counted
        if from_first_step and state.iter == 1:
            for tensors in (state.error_dict, state.p_memory_dict, state.q_memory_dict):
                tensors.clear()
        before, counted = counted, state.total_numel_after_compression
        return round(ring_bytes(4 * (counted - before), context.ranks)) if counted > before else dense_bytes

    return Contender(f"PowerSGD rank {rank}", ddp, finish=finish)


CONTENDERS.register("powersgd-2")(partial(powersgd, rank=2))
CONTENDERS.register("powersgd-4")(partial(powersgd, rank=4))


def local_sgd(model: nn.Module, context: BuildContext, *, period: int, outer_momentum: float = 0.0) -> Contender:
    """Wrap the model in local SGD, which averages the ranks' weight changes every `period` steps in plain PyTorch.

    PyTorch's `PeriodicModelAverager` sends the weights in fp32. This sends their changes in bf16, which halves the
    bytes, and applies them with `torch.optim.SGD`, which is DiLoCo if it has momentum (Douillard et al., 2023).
    """
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    shared = parameters_to_vector(parameters).detach()
    outer = torch.optim.SGD([shared], lr=1.0, momentum=outer_momentum, nesterov=outer_momentum > 0)
    steps = 0

    @torch.no_grad()
    def finish() -> int:
        nonlocal steps
        steps += 1
        if steps % period:
            return 0
        change = (shared - parameters_to_vector(parameters)).div_(context.ranks).bfloat16()
        dist.all_reduce(change, group=context.group)
        shared.grad = change.float()
        outer.step()
        outer.zero_grad()
        for parameter, values in zip(parameters, shared.split([each.numel() for each in parameters]), strict=True):
            parameter.copy_(values.view_as(parameter))
        return dense_ring_bytes(model, context.ranks, element_bytes=2)

    return Contender(f"local SGD every {period}", model, finish=finish, period=period)


@CONTENDERS.register(UNDER_TEST)
def codec_under_test(model: nn.Module, context: BuildContext) -> Contender:
    """Compress the gradients with `context.codec`."""
    auto = AutoSettings(max_every=context.max_every) if context.codec == AUTO_CODEC else None
    return compressed(model, context, codec=context.codec, auto=auto)


def compressed(
    model: nn.Module, context: BuildContext, *, codec: str, normalize: bool = False, auto: AutoSettings | None = None
) -> Contender:
    """Wrap the model in DDP and compress each step's gradients, as `trainingkit.compress` does."""
    ddp = bucketed_data_parallel(model, context.group)
    sync = build_sync(
        ddp, codec, timeout_s=context.timeout_s, normalise=normalize, auto=auto, optimizer=context.optimizer
    )
    return Contender(
        f"TrainingKit {codec}" + (", normalised" if normalize else ""),
        ddp,
        finish=lambda: sync.commit().wire_bytes,
        close=sync.close,
        settled=lambda: bool(sync.describe().get("settled", True)),
        adapts_to_link=codec == AUTO_CODEC,
        final_label=(lambda: f"TrainingKit {sync.describe()['name']}") if codec == AUTO_CODEC else None,
        sync=sync,
        sync_period=sync.sync_period,
        drain=sync.rest,
        global_weights=sync.global_weights,
    )


def local_steps(model: nn.Module, context: BuildContext, *, codec: str) -> Contender:
    """Synchronize every H steps, as `trainingkit.compress` does with a codec that starts with `every(H)`."""
    spec = parse_every(codec)
    sync = build_local_steps(model, context.optimizer, spec, group=context.group, timeout_s=context.timeout_s)
    return Contender(
        f"TrainingKit {codec}",
        model,
        finish=lambda: sync.commit().wire_bytes,
        close=sync.close,
        sync=sync,
        period=spec.every.steps,
        quiet_offset=lambda: quiet_step(spec.every),
        global_weights=sync.global_weights,
    )


def sync_period(codec: str) -> int:
    """Return the number of steps between two exchanges of a codec or method."""
    return parse_every(codec).every.steps if takes_local_steps(codec) else 1


def quiet_step(every: Every) -> int:
    """Return a step offset within the sync period at which no communication is pending.

    Trials start and end there, so that their traffic does not spill into the next contender's trial.

    Raises:
        ConfigError: If a sync round is in flight at every step.
    """
    in_flight = {
        (every.offset(fragment) + late) % every.steps
        for fragment in range(every.fragments)
        for late in range(every.lag)
    }
    quiet = [step for step in range(every.steps) if step not in in_flight]
    if not quiet:
        raise ConfigError(
            "A contender that always has a sync round in flight cannot be timed alongside others.",
            field="--contenders",
            found=f"a round that is applied {every.lag} steps after its start, one every {every.steps} steps",
            expected=f"tau of at most {every.steps - 1}, without a delay, in one fragment",
            next_step=f"Time it with tau={every.steps - 1}.",
        )
    return quiet[0]
