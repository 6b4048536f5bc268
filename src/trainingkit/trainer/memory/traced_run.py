"""Run a few steps and an evaluation the way the trainer does, to trace the allocations that depend on the batch.

The model usually runs on fake tensors, which have a shape, dtype and device but no storage. If they are unavailable, or
the model reads tensor values or calls code outside PyTorch, `predict.py` falls back to small real batches.

The full model runs, and `MeshScale` scales its allocations to those of one model-parallel rank. A pipeline stage keeps
the activations of its own blocks for each micro-batch in flight. Tensor parallelism is assumed to split every tensor
that is not as wide as the hidden states or the vocabulary, which slightly overestimates attention. Experts are assumed
to get equal numbers of tokens.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.modules import buffer_table, parameter_table
from trainingkit.compat.tensors import TO_COPY, tree_leaves
from trainingkit.config.recipe import Recipe
from trainingkit.models.forward_wrappers import FrozenMatmul
from trainingkit.models.parameters import modules_of
from trainingkit.models.quantization import quantizable_layers
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.precision.updates import make_updates
from trainingkit.sync.parameters import parameter_names
from trainingkit.trainer.loss import call_model, find_loss
from trainingkit.trainer.memory.accounting import BATCHES, GRADIENTS, PARAMETERS, STATES
from trainingkit.trainer.memory.allocations import AllocationTracer
from trainingkit.trainer.memory.budget import EVALUATION, SNAPSHOT, STEP, before_large_gradients
from trainingkit.trainer.memory.footprint import IN_FLIGHT, Footprint
from trainingkit.trainer.setup.packing_and_fusion import fuse_unchecked
from trainingkit.trainer.setup.prepare_model import prepare_local_model

GAPS, UPDATE = "gaps on the heap", "optimizer temporaries"


class TracedRun:
    """Simulates one rank's training steps. Construct and run it while `tracer` is active.

    Args:
        model: The full model. It is modified.
        checkpointing: "none", "selective" or "full".
    """

    def __init__(
        self,
        tracer: AllocationTracer,
        model: nn.Module,
        recipe: Recipe,
        footprint: Footprint,
        device: torch.device,
        checkpointing: str,
    ) -> None:
        self._tracer, self._model, self._recipe, self._footprint, self._device = (
            tracer,
            model,
            recipe,
            footprint,
            device,
        )
        degrees = footprint.share.degrees
        for name in quantizable_layers(model) if recipe.quantization else ():
            model.set_submodule(name, _PackedLinear(model.get_submodule(name)))
        with tracer.named(PARAMETERS):
            materialize(model.train(), device)
            self._compute = prepare_local_model(
                model, _adapt_recipe_for_tracing(recipe), device, checkpointing=checkpointing
            )
        fuse_unchecked(model, recipe)
        self._trainable = {p: name for name, p in model.named_parameters() if p.requires_grad}
        self._quantized_states = recipe.optimizer.get("states") == "8bit"  # its kernels cannot run on fake tensors
        self._optimizer = (
            torch.optim.SGD(list(self._trainable))
            if self._quantized_states
            else recipe.optimizer_section().build(model)
        )
        self._bf16_updates = make_updates(
            self._optimizer, parameter_names(model), weights=recipe.precision.weights, seed=0, notify=lambda _text: None
        )
        self._scale = MeshScale(model, footprint) if recipe.parallel.spreads else None
        before_large_gradients(model, lambda: tracer.set_gaps_resident(False))
        self._states: list[Tensor] = []
        self._gradients: dict[nn.Parameter, Tensor] = {}
        in_buckets = degrees.replicate > 1 and recipe.sync.setting.local_steps is None
        self._keeps_gradients = in_buckets or degrees.pipeline > 1
        for parameter in self._trainable if in_buckets or self._scale else ():
            parameter.register_post_accumulate_grad_hook(self._move_gradient)
            if self._keeps_gradients:
                self._move_gradient(parameter)

    def run(self, sample: Mapping[str, Tensor], steps: int, *, separate_peaks: bool = False) -> dict[str, Counter[str]]:
        """Return the bytes by phase and category, except parameters and optimizer states.

        Args:
            separate_peaks: Report each category's own peak instead of its size at the overall peak.
        """
        tracer, phases = self._tracer, {}

        def end_phase(name: str) -> None:
            parts = phases[name] = Counter(tracer.peak_by_category() if separate_peaks else tracer.peak())
            if name == STEP or self._recipe.memory.budget is None:  # a budget releases free memory between phases
                parts[GAPS] = max(0, tracer.heap.peak - parts.total())
            del parts[PARAMETERS], parts[STATES]
            tracer.reset_peak()

        with tracer.named(BATCHES):
            prefetched = [value.clone() for value in sample.values() for _ in range(self._recipe.batch.depth)]
        for step in range(steps):
            self._step(sample)
            if step == 0:
                tracer.reset_peak()
        end_phase(STEP)
        end_phase(SNAPSHOT)
        batch = self._load_batch(sample, parts=1)
        with tracer.scaled(self._scale), torch.no_grad(), self._compute.forward():
            call_model(self._model.eval(), batch)
        end_phase(EVALUATION)
        del prefetched
        return phases

    def _load_batch(self, sample: Mapping[str, Tensor], *, parts: int) -> dict[str, Tensor]:
        with self._tracer.named(BATCHES):
            return {name: value.clone().to(self._device).chunk(parts)[0] for name, value in sample.items()}

    def _step(self, sample: Mapping[str, Tensor]) -> None:
        tracer, parallel = self._tracer, self._recipe.parallel
        self._optimizer.zero_grad(set_to_none=True)
        if not self._keeps_gradients:
            self._gradients.clear()
        for _ in range(min(2, self._recipe.step.accumulate)):
            tracer.set_gaps_resident(True)
            batch = self._load_batch(sample, parts=parallel.micro_batches if parallel.pipeline > 1 else 1)
            with tracer.scaled(self._scale), self._compute.weights():
                with self._compute.forward():
                    loss = find_loss(call_model(self._model, batch))
                loss.backward()
            del loss, batch
        tracer.name((each.grad for each in self._trainable if each.grad is not None), GRADIENTS)
        frees_early = self._recipe.frees_gradients_early and self._recipe.sync.setting.local_steps is not None
        if not frees_early:
            self._allocate(self._footprint.after_backward, IN_FLIGHT)
        with tracer.scaled(lambda *_: 0.0):  # These are already counted in `_gradients`.
            for parameter in self._gradients:
                parameter.grad = torch.zeros_like(parameter)
        with tracer.named(UPDATE), tracer.scaled(lambda *_: 1 / (parallel.shard * parallel.tensor)):
            (self._bf16_updates or self._optimizer).step()
        states = (value for state in self._optimizer.state.values() for value in state.values())
        tracer.name((value for value in states if isinstance(value, Tensor)), STATES)
        if self._quantized_states and not self._states:
            self._states = [self._allocate(size, STATES) for size in self._footprint.states.values()]
        if frees_early:
            self._optimizer.zero_grad(set_to_none=True)
            self._allocate(self._footprint.after_backward, IN_FLIGHT)

    def _move_gradient(self, parameter: Any) -> None:
        """Replace a full gradient with its place in a DDP bucket, or with this rank's shard of it."""
        parameter.grad = None
        elements = self._footprint.share.elements.get(self._trainable[parameter])
        if elements and parameter not in self._gradients:
            self._gradients[parameter] = self._allocate(elements * parameter.element_size(), GRADIENTS)

    def _allocate(self, size: int, name: str) -> Tensor:
        with self._tracer.named(name), self._tracer.scaled(None):
            return torch.empty(size, dtype=torch.uint8, device=self._device)


class MeshScale:
    """Follows a model's forward and backward passes, and returns the rank's fraction of each new tensor."""

    def __init__(self, model: nn.Module, footprint: Footprint) -> None:
        self._share = share = footprint.share
        self._factor = 1.0
        embeddings = [module for module in model.modules() if isinstance(module, nn.Embedding)]
        self._unsplit_widths = {1, *(size for module in embeddings for size in module.weight.shape)}
        self._casts = {
            id(p): 0.0
            if footprint.gathers_cast
            else share.elements.get(name, 0) * share.degrees.shard / max(1, p.numel())
            for name, p in model.named_parameters()
        }
        blocks = model_blocks(model, outline_model(model))
        for index, block in enumerate(blocks):
            block.register_forward_pre_hook(partial(self._before_block, index))
        if blocks:
            model.register_forward_pre_hook(partial(self._before_block, 0))
            blocks[-1].register_forward_hook(self._after_last_block)

    def __call__(self, func: Any, args: Any, tensor: torch.Tensor) -> float:
        """Return the factor on the size of `tensor`, which `func(*args)` has created."""
        if func is TO_COPY and id(args[0]) in self._casts:
            return self._casts[id(args[0])]
        is_split = tensor.dim() > 1 and tensor.shape[-1] not in self._unsplit_widths
        return self._factor / (self._share.degrees.tensor if is_split else 1)

    def _before_block(self, index: int, _module: nn.Module, args: Any) -> None:
        self._factor = (index in self._share.blocks) * (self._share.in_flight if torch.is_grad_enabled() else 1.0)
        if args and isinstance(args[0], torch.Tensor):
            self._unsplit_widths.update(args[0].shape[-1:])

    def _after_last_block(self, _module: nn.Module, _args: Any, output: Any) -> None:
        for leaf in tree_leaves(output):
            if isinstance(leaf, torch.Tensor) and leaf.requires_grad:
                leaf.register_hook(self._begin_backward)

    def _begin_backward(self, _gradient: torch.Tensor) -> None:
        self._factor = 1.0


def materialize(model: nn.Module, device: torch.device) -> None:
    """Allocate parameters and buffers on `device`, keeping tied weights tied. In fake mode this uses no memory."""
    new: dict[int, torch.Tensor] = {}

    def on_device(tensor: torch.Tensor) -> torch.Tensor:
        if id(tensor) not in new:
            if tensor.is_meta:
                allocated = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
            else:
                allocated = tensor.detach().to(device)  # keeps the existing storage
            is_parameter = isinstance(tensor, nn.Parameter)
            new[id(tensor)] = nn.Parameter(allocated, tensor.requires_grad) if is_parameter else allocated
        return new[id(tensor)]

    for module in modules_of(model):
        for tensors in (parameter_table(module), buffer_table(module)):
            for name, tensor in tensors.items():
                if tensor is not None:
                    tensors[name] = on_device(tensor)


def _adapt_recipe_for_tracing(recipe: Recipe) -> Recipe:
    """Adapt the recipe so that a single traced process allocates like the real ranks."""
    memory = recipe.memory.model_copy(update={"chunked_loss": "off"} if recipe.parallel.tensor > 1 else {})
    model = {key: value for key, value in recipe.model.items() if key != "quantization"}
    precision = recipe.precision.model_copy(update={"frozen": "fp32"})  # The model already has its training dtypes.
    return recipe.model_copy(update={"memory": memory, "model": model, "precision": precision})


class _PackedLinear(nn.Module):
    """Allocates like a 4-bit layer, whose own kernels need real values."""

    def __init__(self, layer: Any) -> None:
        super().__init__()
        self.out_features, self.in_features = layer.weight.shape[:: 1 if isinstance(layer, nn.Linear) else -1]
        self.bias = None
        self.weight = nn.Parameter(torch.empty(0, dtype=torch.uint8), requires_grad=False)

    def forward(self, x: Tensor) -> Any:
        """Return zeros of the output's shape."""
        return _DequantizedMatmul.apply(x, self.packed_matmul())

    def packed_matmul(self) -> FrozenMatmul:
        """Return an object that allocates like the result of `QuantizedLinear.packed_matmul`."""
        return _TemporaryWeight(self.out_features, self.in_features)


class _TemporaryWeight:
    """Allocates a weight for each matmul."""

    def __init__(self, *shape: int) -> None:
        self._shape = shape

    def forward(self, x: Tensor) -> Tensor:
        """Return `x @ weight.T`."""
        return x @ x.new_zeros(self._shape).T

    def backward(self, gradient: Tensor) -> Tensor:
        """Return `gradient @ weight`."""
        return gradient @ gradient.new_zeros(self._shape)


class _DequantizedMatmul(torch.autograd.Function):
    """Allocates a temporary weight in forward and again in backward, and saves no tensor."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, matmul: FrozenMatmul) -> Tensor:
        """Multiply by a temporary weight."""
        ctx.matmul = matmul
        return matmul.forward(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[Tensor, None]:
        """Multiply by a temporary weight."""
        return ctx.matmul.backward(gradients[0]), None
