"""Exchange the gradients that a script all-reduces one by one together, and with compression.

The second step is only observed. It must all-reduce every gradient, or an unchanged `clone` of it, in consecutive
calls. In later steps, the first of these calls exchanges all gradients, and the others get their results at once.

A rank that answered a call while another one sent it would hang. Every choice therefore depends only on the shapes of
the calls, which are equal on all ranks, or on flags that the ranks have exchanged.
"""

from __future__ import annotations

import contextlib
import gc
import math
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.compat.distributed import default_store
from trainingkit.compat.tensors import version
from trainingkit.integrations.launched.messages import notify, refuse
from trainingkit.integrations.launched.nccl_adapter import completed_work
from trainingkit.integrations.launched.replicas import OWN_REDUCTION, Totals
from trainingkit.integrations.launched.script_calls import is_script_call
from trainingkit.integrations.launched.sharded_replicas import LocalReplica
from trainingkit.integrations.patching import wrapped
from trainingkit.models.parameters import embeddings, head, parameter_ids
from trainingkit.sync.script.waits import counts_as_wait
from trainingkit.trainer.state.rng import preserved_random_state

STORE_KEY = "trainingkit/manual-reduction"
AGREEMENT_S = 30.0
"""How long a rank waits for the others to take their second step. Some ranks of a script may never take one."""
POLL_S = 0.05
CHECKSUM_CHUNK = 1 << 22
"""A sum converts its input to int64, so a large tensor is summed in chunks."""
COMPRESSED = "Note: The script all-reduces {} gradients itself. From step 3, they are sent together, and compressed."
REDUCES_ITSELF = "the script reduces its gradients itself"


class _Call(NamedTuple):
    """What all ranks have in common in one all-reduce."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    is_mean: bool


class _Sent(NamedTuple):
    """A gradient as it was at the first call of a sequence."""

    gradient: Tensor
    version: int
    checksum: Tensor


class _Answer(NamedTuple):
    call: _Call
    checksum: Tensor
    mean: Tensor


class ManualReduction:
    """Compresses the gradients of one optimizer that the script reduces itself, until `undo` closes.

    Attributes:
        totals: The traffic of these gradients, once they are compressed.
    """

    def __init__(self, codec: str, undo: contextlib.ExitStack) -> None:
        self.totals: list[Totals] = []
        self._codec = codec
        self._undo = undo
        self._optimizer: weakref.ref[Optimizer] | None = None
        self._group: dist.ProcessGroup | None = None
        self._observer: _Observer | None = None
        self._exchange: _JointExchange | None = None
        self._scaler: GradScaler | None = None

    def observe(self, optimizer: Optimizer) -> None:
        """Begin to observe an optimizer whose first step had no gradient exchange."""
        if self._optimizer is not None:
            notify(OWN_REDUCTION)
            return
        self._optimizer = weakref.ref(optimizer)
        self._group = dist.group.WORLD
        self._observer = _Observer(_list_parameters(optimizer))
        self._undo.callback(self._observer.close)
        self._undo.enter_context(wrapped(dist.ProcessGroup, "allreduce", self._all_reduce))
        self._undo.enter_context(wrapped(GradScaler, "scale", self._scale))

    def before_step(self, optimizer: Optimizer) -> None:
        """End a step. Call it before `observe`."""
        if self._optimizer is None or self._optimizer() is not optimizer:
            return
        if self._observer is not None:
            observer = self._observer
            self._observer = None
            observer.close()
            self._exchange = self._agree(observer, optimizer)
            notify(OWN_REDUCTION if self._exchange is None else COMPRESSED.format(len(observer.order)))
            observer.order.clear()
        if self._exchange is not None:
            self._exchange.end_step()

    @cpu_default_device()
    def _agree(self, observer: _Observer, optimizer: Optimizer) -> _JointExchange | None:
        """Return the exchange if all ranks have equal weights, and have reduced their gradients in the same order."""
        group = self._group
        if group is None or group is not dist.group.WORLD:
            return None
        parameters = list(observer.order) if observer.is_complete else []
        embedded = _find_embeddings(parameters)
        weights = tuple(int(_checksum(parameter)) for parameter in parameters)
        position_of = {parameter: position for position, parameter in enumerate(_list_parameters(optimizer))}
        positions = tuple(position_of.get(parameter, -1) for parameter in parameters)
        plan = str(hash((positions, weights, tuple(embedded)))) if parameters else ""
        if not _have_same_plan(plan, group):
            return None
        exchange = _JointExchange(parameters, observer.calls, embedded, group, self._codec)
        self.totals.append(exchange.totals)
        return exchange

    def _scale(self, original: Callable[..., Any], scaler: GradScaler, outputs: Any) -> Any:
        self._scaler = scaler if scaler.is_enabled() else None
        return original(scaler, outputs)

    def _all_reduce(self, original: Callable[..., Any], group: Any, *arguments: Any, **keywords: Any) -> Any:
        is_full_call = len(arguments) == 2 and hasattr(arguments[1], "reduceOp")
        is_active = self._observer is not None or self._exchange is not None
        if is_active and is_full_call and group is self._group and is_script_call():
            [tensor, *_], options = arguments
            call = _describe(tensor, options.reduceOp)
            if self._observer is not None:
                self._observer.record(call, tensor)
            elif self._answer(call, tensor):
                return completed_work([tensor])
        return original(group, *arguments, **keywords)

    def _answer(self, call: _Call | None, tensor: Tensor) -> bool:
        assert self._exchange is not None and self._optimizer is not None
        is_answered = self._exchange.answer(call, tensor, self._optimizer(), self._scaler)
        if self._exchange.is_abandoned:
            self._exchange = None
        return is_answered


class _Observer:
    """Finds out which gradient each all-reduce of one step carries.

    Values alone cannot tell, because many gradients may be zero, and a clipping may be inactive so far. After the
    first call, a tensor must therefore be a gradient's own memory, or come from its `clone`.

    Attributes:
        order, calls: The parameters in the order of their all-reduces, and those calls.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self.order: list[nn.Parameter] = []
        self.calls: list[_Call] = []
        self.is_complete = False
        self._parameters = list(parameters)
        self._has_failed = any(type(each) is not nn.Parameter for each in parameters)
        self._sent: dict[nn.Parameter, _Sent] = {}
        self._by_address: dict[int, nn.Parameter] = {}
        self._first_candidates: set[nn.Parameter] = set()
        self._clones: dict[int, tuple[weakref.ref[Tensor], int, nn.Parameter]] = {}
        self._patches = contextlib.ExitStack()

    def record(self, call: _Call | None, tensor: Tensor) -> None:
        """Note an all-reduce before it starts."""
        if self._has_failed or self.is_complete:
            return
        if not self.calls:
            if call is not None:
                self._begin(call, tensor)
        elif call is not None and (parameter := self._identify(tensor)) is not None:
            del self._sent[parameter]
            self.order.append(parameter)
            self.calls.append(call)
        else:
            self._has_failed = True
        if self.calls and len(self._sent) == 1:  # The first call has carried the gradient that no other one has.
            [first] = self._sent
            self.order.insert(0, first)
            self.is_complete = first in self._first_candidates
            self._has_failed = not self.is_complete
        if self._has_failed or self.is_complete:
            self.close()

    def close(self) -> None:
        """Stop following clones, and release the gradients."""
        self._patches.close()
        self._parameters.clear()
        self._first_candidates.clear()
        self._by_address.clear()
        self._sent.clear()
        self._clones.clear()

    def _begin(self, call: _Call, tensor: Tensor) -> None:
        gradients = {each: each.grad for each in self._parameters if each.grad is not None}
        if not all(map(_is_dense, gradients.values())):
            self._has_failed = True
            return
        self._first_candidates = {each for each, gradient in gradients.items() if _is_same(gradient, tensor)}
        if self._first_candidates:
            self.calls.append(call)
            self._sent = {each: _Sent(grad, version(grad), _checksum(grad)) for each, grad in gradients.items()}
            self._by_address = {gradient.data_ptr(): each for each, gradient in gradients.items()}
            self._patches.enter_context(wrapped(Tensor, "clone", self._clone))

    def _clone(self, original: Callable[..., Tensor], source: Tensor, *arguments: Any, **keywords: Any) -> Tensor:
        clone = original(source, *arguments, **keywords)
        if not torch.compiler.is_compiling() and _is_dense(source) and not clone.is_inference():
            parameter = self._by_address.get(source.data_ptr())
            if parameter is not None:
                self._clones[id(clone)] = weakref.ref(clone), version(clone), parameter
        return clone

    def _identify(self, tensor: Tensor) -> nn.Parameter | None:
        parameter = self._by_address.get(tensor.data_ptr())
        if id(tensor) in self._clones:
            reference, cloned_version, source = self._clones[id(tensor)]
            if reference() is tensor and version(tensor) == cloned_version:
                parameter = source
        if parameter is None or parameter not in self._sent:
            return None
        sent = self._sent[parameter]
        is_unchanged = version(sent.gradient) == sent.version and torch.equal(_checksum(tensor), sent.checksum)
        return parameter if is_unchanged and tensor.shape == parameter.shape else None


class _JointExchange:
    """Answers the all-reduces of these parameters' gradients from one exchange. All ranks must construct it.

    Attributes:
        is_abandoned: Whether the ranks have agreed to send all further calls unchanged.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        calls: Sequence[_Call],
        embedding_positions: Sequence[int],
        group: dist.ProcessGroup,
        codec: str,
    ) -> None:
        self.is_abandoned = False
        self._parameters = parameters
        self._calls = calls
        self._group = group
        # The proxies share the weights, but have their own gradients, so that the script's stay as they are.
        self._proxies = [nn.Parameter(parameter.detach()) for parameter in parameters]
        named = {f"{index}.weight": proxy for index, proxy in enumerate(self._proxies)}
        embedding_names = {f"{index}.weight" for index in embedding_positions}
        self.totals = Totals()
        self._build_replica = partial(
            LocalReplica, named, embedding_names, group, codec, reason=REDUCES_ITSELF, totals=self.totals
        )
        self._replica: LocalReplica | None = None
        self._answers: deque[_Answer] = deque()

    def end_step(self) -> None:
        """Drop the answers for which the script has not asked."""
        self._answers.clear()
        if self._replica is not None:
            self._replica.mark_forward()

    @torch.no_grad()
    def answer(
        self, call: _Call | None, tensor: Tensor, optimizer: Optimizer | None, scaler: GradScaler | None
    ) -> bool:
        """Write the result of an all-reduce into `tensor`, or return False if it must be sent."""
        if not self._answers and call == self._calls[0]:
            self._exchange(tensor, optimizer, scaler)
        if not self._answers or self._answers[0].call != call:
            self._answers.clear()
            return False
        expected, checksum, mean = self._answers.popleft()
        # The other ranks cannot know of a difference and have their answers, so this call cannot be sent instead.
        if not torch.equal(_checksum(tensor), checksum):
            refuse(
                "The script has changed a gradient between its all-reduces, after all gradients had been exchanged.",
                next_step="Change the gradients before the first all-reduce of a step, or pass --codec none.",
            )
        with torch.inference_mode(tensor.is_inference()):
            tensor.data.copy_(mean if expected.is_mean else mean.mul_(self._group.size()))
        return True

    @counts_as_wait
    @cpu_default_device()
    def _exchange(self, first: Tensor, optimizer: Optimizer | None, scaler: GradScaler | None) -> None:
        """Exchange all gradients, unless a rank has other ones, has an overflow, or is reducing something else."""
        gradients = [each.grad for each in self._parameters if each.grad is not None and _is_dense(each.grad)]
        with_gradient = [each for each in _list_parameters(optimizer) if each.grad is not None] if optimizer else []
        is_usual = len(gradients) == len(self._parameters) == len(with_gradient) and _is_same(gradients[0], first)
        is_usual = is_usual and _are_finite(gradients)
        began_s = time.perf_counter()
        is_unusual, must_end = max_over_ranks(self._group, not is_usual, optimizer is None)
        self.totals.waited_s += time.perf_counter() - began_s
        self.is_abandoned = bool(must_end)
        if is_unusual or must_end:
            return
        with torch.inference_mode(False):
            # A replica registers optimizer hooks, which PyTorch forbids inside the hook that has made the plan.
            if self._replica is None:
                with preserved_random_state(), torch.enable_grad():
                    self._replica = self._build_replica()
            for proxy, parameter, gradient in zip(self._proxies, self._parameters, gradients, strict=True):
                proxy.data = parameter.detach()  # The script may have moved its weights.
                proxy.grad = torch.empty_like(proxy).copy_(gradient.detach())
            self._replica.exchange(scaler)
        for call, gradient, proxy in zip(self._calls, gradients, self._proxies, strict=True):
            assert proxy.grad is not None
            self._answers.append(_Answer(call, _checksum(gradient), proxy.grad))
            proxy.grad = None


def _have_same_plan(plan: str, group: dist.ProcessGroup) -> bool:
    """Return whether all ranks are here with this plan, which is "" if there is none.

    A collective would deadlock a script whose ranks take different paths. In the store, the first verdict counts.
    """
    store = default_store()
    keys = [f"{STORE_KEY}/{rank}" for rank in range(group.size())]
    store.set(keys[group.rank()], plan)
    deadline_s = time.monotonic() + AGREEMENT_S
    while plan and not (store.check(keys) or store.check([STORE_KEY])) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
    is_same = bool(plan) and store.check(keys) and all(store.get(key) == plan.encode() for key in keys)
    return store.compare_set(STORE_KEY, "", "same" if is_same else "different") == b"same"


def _list_parameters(optimizer: Optimizer) -> list[nn.Parameter]:
    return [each for group in optimizer.param_groups for each in group["params"]]


def _describe(tensor: Tensor, operation: Any) -> _Call | None:
    """Return None for an all-reduce that cannot be that of a gradient."""
    is_mean = operation == dist.ReduceOp.AVG
    if _is_dense(tensor) and tensor.is_floating_point() and (is_mean or operation == dist.ReduceOp.SUM):
        return _Call(tuple(tensor.shape), tensor.dtype, is_mean)
    return None


def _is_dense(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and tensor.layout == torch.strided and tensor.element_size() > 1


def _is_same(gradient: Tensor, tensor: Tensor) -> bool:
    has_same_layout = (gradient.shape, gradient.dtype, gradient.device) == (tensor.shape, tensor.dtype, tensor.device)
    return has_same_layout and torch.equal(_checksum(gradient), _checksum(tensor))


def _are_finite(gradients: Sequence[Tensor]) -> bool:
    """Check all gradients in one call. The largest magnitude cannot overflow, as a sum of squares could."""
    nonempty = [gradient for gradient in gradients if gradient.numel()]
    return bool(nn.utils.get_total_norm(nonempty, math.inf).isfinite())


def _checksum(tensor: Tensor) -> Tensor:
    """Return the sum of a tensor's bits as integers. It is exact, so it does not depend on the order of summation."""
    bits = tensor.detach().contiguous().view(-1).view(torch.int16)
    if bits.numel() <= CHECKSUM_CHUNK:  # An adapter has hundreds of small tensors, for which each call counts.
        return bits.sum()
    return torch.stack([chunk.sum() for chunk in bits.split(CHECKSUM_CHUNK)]).sum()


def _find_embeddings(parameters: Sequence[nn.Parameter]) -> list[int]:
    """Return the positions of embeddings and heads, which codecs treat differently. An optimizer knows no modules."""
    if not parameters:
        return []
    modules = [each for each in gc.get_objects() if issubclass(type(each), nn.Module) and hasattr(each, "training")]
    children = {id(child) for module in modules for child in module.children()}
    trained = set(parameters)
    models = [each for each in modules if id(each) not in children and not trained.isdisjoint(each.parameters())]
    ids = parameter_ids([layer for model in models for layer in (*embeddings(model), *head(model))])
    return [position for position, parameter in enumerate(parameters) if id(parameter) in ids]
