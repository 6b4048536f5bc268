"""Record what a rank actually does: its samples, matmul formats, recomputation, compiled graphs and stored bytes."""

from __future__ import annotations

import contextlib
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode

from lifecycle.cases import RESUME_STEP
from lifecycle.workloads import WIDE, Batch, indices_of

TRACED_STEP = RESUME_STEP
"""The step whose operators are counted. A memory budget still checkpoints every block in it."""
_FORMATS = {torch.float32: "fp32", torch.bfloat16: "bf16", torch.float16: "fp16"}
_aten = torch.ops.aten


class Step(NamedTuple):
    """Holds the metrics of one optimizer step."""

    loss: float
    grad_norm: float
    sent_bytes: int


class Held(NamedTuple):
    """Describes this rank's shard of a trainable parameter, and the bytes of its optimizer state."""

    dims: int
    elements: int
    dtype: torch.dtype
    state_bytes: int


@dataclass
class Record:
    """The observations of one rank in one run.

    Attributes:
        batches: The sample indices of each micro-batch, by step.
        lengths: The tokens of each sample that came with an attention mask.
        matmuls: The formats of the wide linear layers' matmuls in `TRACED_STEP`, forward and backward.
        expert_matmuls: The same for the grouped matmuls of a mixture of experts.
        int8_matmuls: The int8 matmuls of each pass.
        operators: The activation functions and attention calls in `TRACED_STEP`, first and recomputed.
        tokens: The tokens of the micro-batches in `TRACED_STEP`, without and with padding.
        activation_rows: The rows of each first call of an activation function in `TRACED_STEP`.
        fused_functions: The custom autograd functions whose backward ran in `TRACED_STEP`.
        compiled_calls: How often a compiled graph ran, by step.
    """

    steps: dict[int, Step] = field(default_factory=dict)
    batches: dict[int, list[list[int]]] = field(default_factory=dict)
    lengths: dict[int, int] = field(default_factory=dict)
    matmuls: Counter[str] = field(default_factory=Counter)
    expert_matmuls: Counter[str] = field(default_factory=Counter)
    int8_matmuls: Counter[str] = field(default_factory=Counter)
    operators: Counter[str] = field(default_factory=Counter)
    tokens: list[tuple[int, int]] = field(default_factory=list)
    activation_rows: list[int] = field(default_factory=list)
    fused_functions: set[str] = field(default_factory=set)
    compiled_calls: Counter[int] = field(default_factory=Counter)
    held: list[Held] = field(default_factory=list)
    validation_loss: float = float("nan")
    screen: str = ""

    @contextlib.contextmanager
    def micro_batches(self, step: int, *batches: Batch):
        """Observe the forward and backward passes of these micro-batches."""
        for batch in batches:
            self.batches.setdefault(step, []).append(indices_of(batch))
            if "attention_mask" in batch:
                self.lengths.update(zip(indices_of(batch), batch["attention_mask"].sum(1).tolist(), strict=True))
            if step == TRACED_STEP and "attention_mask" in batch:
                self.tokens.append((int(batch["attention_mask"].sum()), batch["attention_mask"].numel()))
        before = counting_backend.calls
        with _OperatorCounter(self) if step == TRACED_STEP else contextlib.nullcontext():
            yield
        self.compiled_calls[step] += counting_backend.calls - before

    def measure(self, optimizer: torch.optim.Optimizer) -> None:
        """Record the size of each local parameter shard and of its optimizer state in `held`."""
        for p in (p for group in optimizer.param_groups for p in group["params"]):
            states = [_to_local(each) for each in optimizer.state[p].values() if torch.is_tensor(each) and each.dim()]
            self.held.append(Held(p.dim(), _to_local(p).numel(), p.dtype, sum(each.nbytes for each in states)))


class _CountingBackend:
    """A `torch.compile` backend that runs the captured graph as it is. Inductor would take a minute per case."""

    calls = 0

    def __call__(self, graph: torch.fx.GraphModule, _inputs: Any) -> Callable[..., Any]:
        def run(*args: Any) -> Any:
            self.calls += 1
            return graph(*args)

        return run


counting_backend = _CountingBackend()


class _OperatorCounter(TorchDispatchMode):
    """Counts dispatched matmuls, activation functions and attention calls in a `Record`."""

    def __init__(self, record: Record) -> None:
        super().__init__()
        self._record = record

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True  # otherwise the mode would turn compilation off

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        node = _backward_node()
        if node is not None and node.name().startswith(("_Fused", "_OnePass", "GeneratedBackwardFor_torch_attn")):
            self._record.fused_functions.add(node.name())
        if operator in (_aten.mm.default, _aten.mm.out, _aten.addmm.default, _aten.addmm.out):
            left, right = map(_to_local, args[-2:])
            if {WIDE, WIDE // 2} & {*left.shape, *right.shape} and left.any() and right.any():
                self._record.matmuls["fp8" if _fits_fp8(left) and _fits_fp8(right) else _FORMATS[left.dtype]] += 1
        elif operator.__name__.startswith(("qlinear_pointwise.", "_int_mm.")):
            self._record.int8_matmuls["forward" if node is None else "backward"] += 1
        elif operator is _aten._grouped_mm.default:
            self._record.expert_matmuls[_FORMATS[args[0].dtype]] += 1
        elif operator in (_aten.silu.default, _aten.gelu.default):
            if node is None:
                self._record.activation_rows.append(args[0].shape[:-1].numel())
            if not (node is not None and node.name() == "_FusedLinearBackward" and not _is_recomputing()):
                self._count("activation")
        elif operator.__name__.startswith(("_varlen_attn.", "cpu_varlen.")) or (
            "scaled_dot_product" in operator.__name__ and "backward" not in operator.__name__
        ):
            self._count("attention")
        return operator(*args, **(kwargs or {}))

    def _count(self, name: str) -> None:
        self._record.operators[name if _backward_node() is None else f"recomputed {name}"] += 1


def _backward_node() -> Any:
    """Return the running autograd node, or None in forward, which a pipeline runs inside a placeholder's backward."""
    node = torch._C._current_autograd_node()
    return None if node is None or node.name() == "_LossBackward" else node


def _is_recomputing() -> bool:
    """Return whether activation checkpointing is rerunning a block. A fused MLP repeats its activation by itself."""
    return any(frame.f_code.co_name == "recompute_fn" for frame, _ in traceback.walk_stack(None))


def _fits_fp8(values: torch.Tensor) -> bool:
    """Return whether the values have at most three mantissa bits, which is how emulated fp8 shows."""
    return not (values.float().contiguous().view(torch.int32) & (2**20 - 1)).any()


def _to_local(tensor: torch.Tensor) -> torch.Tensor:
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor
