"""A pipeline stage that runs the model's own `forward`, with the modules of other stages replaced by stubs.

Every rank gets the same batch. The stub before the stage's first block returns the received activations, and the stub
after its last block ends the forward pass. So a model needs no pipeline-specific code, computes masks and positions as
usual, and keeps its parameter names. A mixture of experts also passes on its router logits, from which the last stage
computes the load-balancing loss.

Each micro-batch has its own seed, so that random hooks on the model, such as token masking, agree on all stages. The
blocks then use a different seed on each stage.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from trainingkit.compat.modules import parameter_table
from trainingkit.device.generators import seed_generators, seeded
from trainingkit.models.experts.load import expert_loads
from trainingkit.parallel.blocks import ModelOutline, block_names, preserve_buffers
from trainingkit.parallel.stubs import OutputForm, RemoteModule, replace_module

SEED_STRIDE = 1 << 40
"""The distance between the seeds of two blocks. It exceeds the number of micro-batches in any run."""


class Stage(nn.Module):
    """Computes a range of a model's blocks from a batch and the previous stage's outputs.

    Args:
        model: The full model. The modules of other stages are removed from it in place.
        outline: The model's outline.
        blocks: The indices of this stage's blocks.
        loss: Extracts the loss from the model's output.
        forms: What the modules return beside their hidden states; see `blocks.record_output_forms`.
    """

    def __init__(
        self,
        model: nn.Module,
        outline: ModelOutline,
        blocks: range,
        loss: Callable[[Any], torch.Tensor],
        forms: Mapping[str, OutputForm],
    ) -> None:
        super().__init__()
        names = block_names(model, outline)
        self.is_last = blocks.stop == len(names)
        self._loss = loss
        self._received: list[torch.Tensor] = []
        self._first_block = blocks.start
        self._seed: int | None = None
        self._first_filler_seed = 0
        self._device_type = "cpu"
        self._autocast: tuple[str, torch.dtype] | None = None
        self._sent_dtypes: dict[Any, list[torch.dtype]] = {}
        self._hidden: list[torch.Tensor] = []
        end = _finish_stage
        if has_router_loss(model, outline):
            end = self._save_output
            model.get_submodule(outline.blocks.rpartition(".")[0]).register_forward_hook(self._carry_router_logits)
        handlers = {blocks.start - 1: self._received_activations, blocks.stop: end}
        remote = {name: handlers.get(index, _identity) for index, name in enumerate(names) if index not in blocks}
        if blocks.start:
            remote |= dict.fromkeys(outline.before, self._received_activations)
        if not self.is_last:
            remote |= dict.fromkeys(outline.after, _identity)
        for name, handler in remote.items():
            module = model.get_submodule(name)
            _drop_parameters(module)
            replace_module(model, name, RemoteModule(module, handler, forms.get(name)))
        self.model = model
        model.register_forward_pre_hook(self._seed_blocks)

    def begin(self, seed: int, device_type: str, dtype: torch.dtype | None, real: int) -> None:
        """Start a training batch.

        Args:
            seed: The seed of the first micro-batch.
            dtype: The autocast dtype, or None to compute without autocast.
            real: The number of micro-batches with samples. Further ones only fill the schedule.
        """
        self._seed = seed
        self._first_filler_seed = seed + real
        self._device_type = device_type
        self._autocast = None if dtype is None else (device_type, dtype)

    @contextlib.contextmanager
    def preserve_state(self) -> Iterator[None]:
        """Restore the buffers, the micro-batch seed and the accumulated gradients when the context exits.

        Under FSDP, PyTorch clears all gradients after shape inference, which can happen in the middle of a step.
        """
        seed = self._seed
        gradients = {parameter: parameter.grad for parameter in self.parameters() if parameter.grad is not None}
        self.zero_grad()
        with preserve_buffers(self.model):
            yield
        self._seed = seed
        for parameter, gradient in gradients.items():
            parameter.grad = gradient

    def forward(self, *received: torch.Tensor, **batch: Any) -> Any:
        """Return the tensors for the next stage. The last stage returns the loss, or in eval mode the full output."""
        # A training pass without gradients is PyTorch's shape inference.
        infers_shapes = self.training and not torch.is_grad_enabled()
        precision = torch.autocast(*self._autocast) if self._autocast and self.training else contextlib.nullcontext()
        with preserve_buffers(self.model) if infers_shapes else self._next_micro_batch(), precision:
            output = self._run(*received, **batch)
        if not self.training:
            return output
        if self.is_last:
            return self._loss(output)
        # The next stage allocates its receive buffers once, but a layer may change its format later.
        dtypes = self._sent_dtypes.setdefault(self._autocast, [tensor.dtype for tensor in output])
        return tuple(tensor.to(dtype) for tensor, dtype in zip(output, dtypes, strict=True))

    def _run(self, *received: torch.Tensor, **batch: Any) -> Any:
        """Return the tensors for the next stage, or the model's output on the last stage."""
        self._received = [*received]
        try:
            return self.model(**batch)
        except _StageFinished as finished:
            return finished.outputs
        finally:
            self._received = []

    @contextlib.contextmanager
    def _next_micro_batch(self) -> Iterator[None]:
        """Seed the next micro-batch. If it is a filler, its tokens do not count as the experts' load."""
        if self._seed is None:
            yield
            return
        with seeded(self._seed, self._device_type), contextlib.ExitStack() as filler:
            if self._seed >= self._first_filler_seed:
                for load in expert_loads(self.model):
                    filler.enter_context(load.paused())
            yield
        self._seed += 1

    def _seed_blocks(self, *_call: Any) -> None:
        if self._seed is not None and self.training:
            seed_generators(self._seed + (self._first_block + 1) * SEED_STRIDE, self._device_type)

    def _received_activations(self, *_args: Any, **_kwargs: Any) -> torch.Tensor:
        return self._received[0]

    def _save_output(self, hidden: torch.Tensor, *_args: Any, **_kwargs: Any) -> torch.Tensor:
        """Save the stage's output and let the forward pass continue until the model has collected its router logits."""
        self._hidden = [hidden]
        return hidden

    def _carry_router_logits(self, _module: nn.Module, _args: Any, output: Any) -> None:
        """Prepend the router logits of earlier stages, and send all of them on unless this is the last stage."""
        logits = (*(tensor.clone() for tensor in self._received[1:]), *(output.router_logits or ()))
        if not self.is_last:
            raise _StageFinished(self._hidden.pop(), *logits)
        output["router_logits"] = logits


def has_router_loss(model: nn.Module, outline: ModelOutline) -> bool:
    """Return whether this is a transformers mixture of experts that computes a load-balancing loss."""
    backbone = model.get_submodule(outline.blocks.rpartition(".")[0])
    configs = [getattr(module, "config", None) for module in (model, backbone)]
    return all(getattr(config, "output_router_logits", False) for config in configs)


def _drop_parameters(module: nn.Module) -> None:
    """Put a module's parameters on the meta device."""
    for inner in module.modules():
        for name, parameter in parameter_table(inner).items():
            if parameter is not None:  # replace it, because it may be tied to a parameter of this stage
                empty = torch.empty(parameter.shape, dtype=parameter.dtype, device="meta")
                parameter_table(inner)[name] = nn.Parameter(empty, requires_grad=parameter.requires_grad)


class _StageFinished(Exception):
    """Ends the model's forward pass after the stage's last block. It does not signal an error."""

    def __init__(self, *outputs: torch.Tensor) -> None:
        super().__init__()
        self.outputs = outputs


def _finish_stage(hidden: torch.Tensor, *_args: Any, **_kwargs: Any) -> None:
    raise _StageFinished(hidden)


def _identity(hidden: Any = None, *_args: Any, **_kwargs: Any) -> Any:
    return hidden
