"""Lend the shared weights to the evaluations of a launched script on which its ranks must agree.

Under DDP, ranks that evaluate the same inputs get the same result, and may base a schedule or early stopping on it.
During local steps, such a pass therefore runs with the shared weights. It needs no collective, and the rank's own
weights are back when it returns.

Ranks with different inputs never agree, as in sharded validation, rollouts or an evaluation on rank 0 alone. Their own
weights are newer, and match those of training. The ranks compare digests of their inputs afterwards, so a line of the
script gets the shared weights only until it has shown that its inputs differ.
"""

from __future__ import annotations

import contextlib
import inspect
import math
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.ddp import is_in_forward
from trainingkit.compat.modules import CallInterceptor
from trainingkit.compat.tensors import current_backward, is_tracing, preserved_versions, tree_leaves
from trainingkit.device import host_buffer, to_device
from trainingkit.integrations.launched.loop_watch import WATCHED_STEPS, LoopWatch
from trainingkit.sync.hooks import ModuleHook, call_uncompiled
from trainingkit.sync.loop_traits import Trait
from trainingkit.sync.modes.local import LocalMode
from trainingkit.sync.synchronizer import Synchronizer

SITES_PER_STATUS = 4
DIGESTS_PER_STATUS = 3 * SITES_PER_STATUS
"""A call site reports its first and its last inputs, and their sum over all passes, which shuffling does not change."""
NO_DIGEST = -1
ANY_DIGEST = -2
"""Stands for more call sites than a status can hold."""
DIGEST_SCALE = 1e6
DIGEST_TOLERANCE = 3
"""Digests match within this many millionths, because hosts may round differently."""


@dataclass
class _Pass:
    """An outermost call of the model or of one of its submodules.

    Args:
        site: Identifies the lines on the call stack.
        awaits_weights: Whether it is an evaluation that has not reached a trainable parameter yet.
    """

    module: nn.Module
    inputs: list[Tensor]
    site: int
    awaits_weights: bool
    undo: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


class EvaluationInterceptor:
    """Intercepts the calls of one model and its submodules, and tells evaluations from training passes.

    Args:
        on_training_pass: Called when a training pass enters the model through its DDP wrapper.
    """

    def __init__(self, sync: Synchronizer, watch: LoopWatch, on_training_pass: Callable[[], None]) -> None:
        self._sync = sync
        self._watch = watch
        self._on_training_pass = on_training_pass
        self._ddp = sync.gradients.ddp
        self._model = self._ddp.module
        self._thread = threading.get_ident()
        self._pass: _Pass | None = None
        self._training_sites: set[int] = set()
        self._differing_sites: set[int] = set()
        self._unreported: dict[int, tuple[Tensor, Tensor, Tensor]] = {}
        self._reported: dict[int, list[int]] = {}
        self._evaluated_step = -1
        self._consecutive_steps = 0
        self._trains_in_eval_mode = False
        trained = set(watch.parameters.values())
        modules = [module for module in self._model.modules() if not trained.isdisjoint(module.parameters())]
        self._owners = {module for module in modules if not trained.isdisjoint(module.parameters(recurse=False))}
        self._uncalled_owners = set(self._owners)
        self._below_owners = {part for owner in self._owners for part in owner.modules() if part is not owner}
        self._partial_sites: set[int] = set()  # Their callers may also read weights that cannot be lent.
        self._is_loaded = False
        self._load_hook = self._model.register_load_state_dict_post_hook(ModuleHook(self._on_load))
        self._interceptors = [CallInterceptor(module, self._call) for module in modules]

    def before_update(self) -> None:
        """Note the mode in which the model trains."""
        self._trains_in_eval_mode = not self._model.training
        self._is_loaded = False
        for interceptor in self._interceptors:
            interceptor.install()

    def take_digests(self) -> list[int]:
        """Return `DIGESTS_PER_STATUS` digests of the inputs that this rank has evaluated since the previous call."""
        sites = list(self._unreported.items())
        self._unreported = {}
        if len(sites) > SITES_PER_STATUS:
            self._reported = {}
            return [ANY_DIGEST] * DIGESTS_PER_STATUS
        self._reported = {site: [_encode_digest(value) for value in values] for site, values in sites}
        digests = [digest for values in self._reported.values() for digest in values]
        return digests + [NO_DIGEST] * (DIGESTS_PER_STATUS - len(digests))

    def compare_digests(self, others: Sequence[float]) -> None:
        """Classify the call sites of the latest `take_digests`, given the digests of all other ranks."""
        if ANY_DIGEST in others:
            return
        for site, digests in self._reported.items():
            if any(abs(own - other) <= DIGEST_TOLERANCE for own in digests for other in others if other != NO_DIGEST):
                self._differing_sites.discard(site)
                if site in self._partial_sites:
                    self._watch.traits.add(Trait.PARTIAL_EVALUATION)
            else:
                self._differing_sites.add(site)

    def close(self) -> None:
        """Stop intercepting calls."""
        for interceptor in self._interceptors:
            interceptor.remove()
        self._interceptors = []
        self._load_hook.remove()

    def _on_load(self, *_: object) -> None:
        """Note a checkpoint, even if it equals this rank's weights. A second load usually undoes the first."""
        self._is_loaded = not self._is_loaded

    def _call(self, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            # Only the model's own evaluations may break the graph.
            if (
                module is not self._model
                or (module.training and torch.is_grad_enabled())
                or torch.compiler.is_exporting()
            ):
                return call(*args, **kwargs)
            call_uncompiled(partial(self._begin_pass, module, (args, kwargs), is_compiled=True))
            output = call(*args, **kwargs)
            call_uncompiled(self._end_pass)
            return output
        if threading.get_ident() != self._thread or current_backward() >= 0 or is_tracing():
            return call(*args, **kwargs)
        self._uncalled_owners.discard(module)
        if self._pass is not None:
            if self._pass.awaits_weights and module in self._owners:
                self._prepare_weights(self._pass)
            return call(*args, **kwargs)
        try:
            self._begin_pass(module, (args, kwargs), is_compiled=False)
            output = call(*args, **kwargs)
            self._watch_for_backward(output)
            return output
        finally:
            self._end_pass()

    def _begin_pass(self, module: nn.Module, arguments: Any, *, is_compiled: bool) -> None:
        self._end_pass()  # A compiled pass may have raised an error.
        site = hash(tuple((id(frame.f_code), line) for frame, line in traceback.walk_stack(inspect.currentframe())))
        inputs = [leaf for leaf in tree_leaves(arguments) if isinstance(leaf, Tensor)]
        expects_backward = self._model.training or (self._trains_in_eval_mode and is_in_forward(self._ddp))
        is_training = torch.is_grad_enabled() and (expects_backward or site in self._training_sites)
        self._pass = _Pass(module, inputs, site, awaits_weights=not is_training)
        if is_training:
            self._training_sites.add(site)
            if is_in_forward(self._ddp):
                self._on_training_pass()
        elif is_compiled or module in self._owners or self._reads_weights_directly(module):
            # Otherwise the pass may use only frozen weights, as DPO's reference does with LoRA.
            self._prepare_weights(self._pass)

    def _watch_for_backward(self, output: Any) -> None:
        """Count a line that calls the model in eval mode as training, once a gradient reaches its output."""
        if self._pass is None or self._pass.site in self._training_sites:
            return
        add_site = partial(self._training_sites.add, self._pass.site)
        for leaf in tree_leaves(output):
            if isinstance(leaf, Tensor) and leaf.grad_fn is not None:
                leaf.grad_fn.register_prehook(lambda _gradients: add_site())

    def _reads_weights_directly(self, module: nn.Module) -> bool:
        """Return whether training has used some of a module's weights without calling the layer that owns them."""
        return self._watch.steps > 0 and not self._uncalled_owners.isdisjoint(module.modules())

    def _end_pass(self) -> None:
        if self._pass is not None:
            self._pass.undo.close()
            self._pass = None

    @cpu_default_device()
    @torch.no_grad()
    def _prepare_weights(self, current: _Pass) -> None:
        """Record an evaluation that uses trainable weights, and lend it the shared ones if ranks may rely on that."""
        current.awaits_weights = False
        self._count_evaluation()
        digest = _digest_inputs(current.inputs)
        first, _, total = self._unreported.get(current.site, (digest, digest, torch.zeros_like(digest)))
        self._unreported[current.site] = first, digest, total.to(digest.device) + digest
        if current.module in self._below_owners:
            self._partial_sites.add(current.site)
        local = self._sync.local
        if local is None or current.site in self._differing_sites or self._watch.is_unsynchronized or self._is_loaded:
            return
        written = self._watch.find_written()
        used = set(current.module.parameters())
        lent = {weight for name, weight in self._watch.parameters.items() if weight in used and name not in written}
        current.undo.enter_context(_lending_shared_weights(local, lent))

    def _count_evaluation(self) -> None:
        steps = self._watch.steps
        if steps != self._evaluated_step:
            self._consecutive_steps = self._consecutive_steps + 1 if steps == self._evaluated_step + 1 else 1
            self._evaluated_step = steps
        # Rollouts come before the first step, and may then serve several steps.
        is_rollout = self._model.training and steps == 0
        if is_rollout or self._consecutive_steps >= WATCHED_STEPS:
            self._watch.traits.add(Trait.TRAINS_ON_OWN_OUTPUTS)


@contextlib.contextmanager
def _lending_shared_weights(local: LocalMode, parameters: set[nn.Parameter]) -> Iterator[None]:
    """Overwrite these parameters in place, and keep their own values on the host meanwhile. No copy waits for a GPU."""
    own = {weight: host_buffer(weight.shape, weight.dtype, weight.device) for weight in parameters}
    for weight, copy in own.items():
        copy.copy_(weight.detach(), non_blocking=True)
    with preserved_versions(list(own)):
        for bucket in local.schedule.buckets:
            for key, piece in bucket.slices.items():
                if piece.parameter in own:
                    shared = bucket.global_weights[bucket.spans[key]].view(piece.values.shape)
                    piece.values.copy_(to_device(shared, piece.parameter.device))
    torch.clear_autocast_cache()
    try:
        yield
    finally:
        for weight, copy in own.items():
            weight.data.copy_(copy, non_blocking=True)
        torch.clear_autocast_cache()


def _digest_inputs(inputs: Sequence[Tensor]) -> Tensor:
    """Return a scalar that adds up over samples. Its weights along the last dimension tell one-hot rows apart."""
    dense = [
        tensor
        for tensor in inputs
        if type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_nested and tensor.numel()
    ]
    digest = torch.zeros((), dtype=torch.float64, device=dense[0].device if dense else "cpu")
    for tensor in dense:
        width = tensor.shape[-1] if tensor.dim() > 1 else 1
        columns = torch.linalg.vector_norm(tensor.real.reshape(-1, width).float(), ord=1, dim=0).double()
        digest = digest + (columns * torch.linspace(1, 2, width, device=tensor.device)).sum().to(digest.device)
    return digest


def _encode_digest(value: Tensor) -> int:
    return round(DIGEST_SCALE * math.log1p(float(value.nan_to_num(0.0, 0.0))))
