"""Run a block compiled, together with its activation checkpointing, tensor parallelism and number formats.

A block runs in the first of these forms that works for it:

    whole    One graph with the checkpoint inside, so that the compiler also optimizes what backward recomputes.
    pieces   Several graphs around the code that Dynamo cannot trace, inside an eager, full checkpoint.
    eager    The block's own code, with fused layers.

Hooks on the block itself, such as FSDP's, stay outside. Equal blocks share their graphs. A graph names a process
group by its alias in the mesh (`compat.distributed.bind_mesh`), so it stays valid when replicas leave or join.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn

from trainingkit.compat import dynamo
from trainingkit.core.logging import LOG
from trainingkit.models.deferred import DeferredTensor
from trainingkit.models.forward_wrappers import (
    Forward,
    Slot,
    get_wrapper,
    original_forward,
    unwrap_forward,
    wrap_forward,
)
from trainingkit.models.fused import REFERENCE, Fusion
from trainingkit.models.speedups import COMPILE, TALLY
from trainingkit.parallel.activation_checkpointing import CheckpointedBlock, checkpoint_eagerly, checkpoint_in_graph
from trainingkit.precision.override import FormatOverride

BACKEND: str | Callable[..., Any] = "inductor"


def compile_blocks(
    blocks: Iterable[nn.Module], *, dynamic: bool | None = None, in_lockstep: bool = False, backend: Any = None
) -> list[CompiledForward]:
    """Compile each block in its first training pass.

    Args:
        dynamic: As in `torch.compile`.
        in_lockstep: Whether the blocks exchange tensors with other ranks. They then keep their traced graph if the
            backend fails, because eager code could issue other collectives than the ranks on which the backend works.
        backend: A backend of `torch.compile` other than `BACKEND`.
    """
    dynamo.prefer_oldest_graphs()
    backend = backend or BACKEND
    whole_backend = _Backend(backend, keeps_graph=in_lockstep)
    whole = torch.compile(checkpoint_in_graph, backend=whole_backend, dynamic=dynamic, fullgraph=True)
    pieces = torch.compile(_call, backend=_Backend(backend, keeps_graph=True), dynamic=dynamic)
    kinds: dict[tuple[type, ...], BlockCode] = {}
    return [
        CompiledForward(block, kinds.setdefault(tuple(map(type, block.modules())), BlockCode(whole, pieces)))
        for block in blocks
    ]


@dataclasses.dataclass
class BlockCode:
    """The compiled code of all blocks of one kind. A failure takes as long as a compilation, so it is shared too.

    Args:
        is_whole: Whether such a block is one graph, as far as is known.
        failure: Why these blocks have stopped using compiled code, or "".
    """

    whole: Callable[..., Any]
    pieces: Callable[..., Any]
    is_whole: bool = True
    failure: str = ""


class CompiledForward:
    """Wraps a block's forward with a compiled version, and fuses its layers in the passes that cannot use that.

    Those are evaluation, fp32 retries, and passes with streamed weights or with a layer that is measured or in fp32.

    Attributes:
        on: Whether to use the compiled code.
        fusions: The fused layers inside the block, each with its implementation.
    """

    _is_fused = False  # A pickled model may lack these.
    fusions: tuple[tuple[Fusion, str], ...] = ()

    def __init__(self, module: nn.Module, code: BlockCode) -> None:
        self.on = True
        self.code = code
        self._module = module
        self._autocast: list[bool] | None = None
        wrap_forward(module, Slot.COMPILE, self)

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        """Run the compiled code if it is valid for this call, and `forward` with fused layers otherwise."""
        if self.on and torch.is_grad_enabled():
            mode = self._checkpointing_mode()
            reason = self.code.failure or self._obstacle(mode)
            if reason is None:
                try:
                    return self._run_compiled(mode, args, kwargs)
                except Exception as error:
                    if (reason := dynamo.compile_failure(error)) is None:
                        raise
                    LOG.info("A block is not compiled: %s", str(error))
                    self.code.failure = reason
            TALLY.miss(COMPILE, f"{reason}, so those passes use fused kernels" if self.fusions else reason)
        self._set_fused(fused=True)
        return forward(*args, **kwargs)

    def remove(self) -> None:
        """Remove the wrapper from the module."""
        unwrap_forward(self._module, Slot.COMPILE)

    def __getstate__(self) -> dict[str, Any]:
        """Drop the compiled code from copies, because it cannot be pickled."""
        return self.__dict__ | {"on": False, "code": None, "fusions": ()}

    def _run_compiled(self, mode: str | None, args: Any, kwargs: dict[str, Any]) -> Any:
        self._set_fused(fused=False)
        if self.code.is_whole:
            try:
                with dynamo.tracing_block(self._module, whole=True):
                    return self.code.whole(original_forward(self._module), mode, args, kwargs)
            except Exception as error:
                if not dynamo.is_tracing_failure(error):
                    raise
                LOG.info("A block is compiled in pieces: %s", str(error))
                self.code.is_whole = False
        if mode == "none":
            return self._run_pieces(*args, **kwargs)
        # A selective checkpoint would keep tensors whose memory the compiled code reuses.
        return checkpoint_eagerly(self._module, self._run_pieces, args, kwargs, selective=False)

    def _run_pieces(self, /, *args: Any, **kwargs: Any) -> Any:
        with dynamo.tracing_block(self._module, whole=False):
            return self.code.pieces(original_forward(self._module), args, kwargs)

    def _checkpointing_mode(self) -> str | None:
        """Return how this pass is checkpointed, or None if it measures the block's memory."""
        wrapper = get_wrapper(self._module, Slot.CHECKPOINTING)
        if wrapper is None:
            return "none"
        return wrapper.mode if isinstance(wrapper, CheckpointedBlock) else None

    def _obstacle(self, mode: str | None) -> str | None:
        """Return why this pass cannot run the compiled code, or None."""
        if mode is None:
            return "a block's memory is measured"
        if get_wrapper(self._module, Slot.PRECISION):
            return "a block runs in fp32"
        if any(get_wrapper(self._module, slot) for slot in Slot if slot < Slot.PRECISION):
            return "blocks are streamed to save memory"
        layers = list(self._module.modules())
        if not all(map(_can_trace_format, layers)):
            return "a layer runs in fp32, or its rounding is measured"
        if any(isinstance(vars(layer).get("weight"), DeferredTensor) for layer in layers):
            return "frozen weights are upcast for each use to save memory"
        autocast = [torch.is_autocast_enabled(device) for device in ("cpu", "cuda")]
        self._autocast = self._autocast or autocast
        return None if autocast == self._autocast else "the model runs in fp32"

    def _set_fused(self, *, fused: bool) -> None:
        if fused != self._is_fused:
            for fusion, implementation in self.fusions:
                fusion.install(implementation if fused else REFERENCE)
            self._is_fused = fused


def _call(forward: Forward, args: Any, kwargs: dict[str, Any]) -> Any:
    return forward(*args, **kwargs)


def _can_trace_format(layer: nn.Module) -> bool:
    override = get_wrapper(layer, Slot.PRECISION)
    if not isinstance(override, FormatOverride):
        return override is None
    return not (override.pinned or override.high or override.watcher is not None)


@dataclasses.dataclass(frozen=True)
class _Backend:
    """A backend of `torch.compile` whose graphs report to `TALLY` when they run. Equal backends share their graphs.

    Args:
        inner: The backend that generates the code.
        keeps_graph: Whether a graph for which that fails runs operator by operator, instead of raising.
    """

    inner: str | Callable[..., Any]
    keeps_graph: bool

    def __call__(self, graph: Any, inputs: Any) -> Callable[..., Any]:
        failure = None
        try:
            compiled = dynamo.lower_graph(self.inner, graph, inputs)
        except Exception as error:
            if not self.keeps_graph or dynamo.asks_to_trace_again(error):
                raise
            LOG.info("A graph is not compiled: %s", str(error))
            failure = dynamo.describe_compiler_error(error)
            compiled = dynamo.lower_graph("aot_eager", graph, inputs)

        def run(*values: Any) -> Any:
            if failure is not None:
                TALLY.miss(COMPILE, failure)
            elif TALLY.is_counting:
                TALLY.hit(COMPILE)
            return compiled(*values)

        return run
