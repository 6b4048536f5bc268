"""Put the shared weights into a model, and later put this rank's own weights back.

Both copies are in place, so that views, optimizers and CUDA graphs keep valid addresses.
They wait for a GPU only if the state is offloaded.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.tensors import clone_all, copy_by_dtype, has_aliases, never_compiled, without_subclass_functions
from trainingkit.device import Workspace, allocated_bytes, reserved_bytes
from trainingkit.sync.local_steps.bucket import ModelBucket
from trainingkit.sync.local_steps.slices import split_into_windows
from trainingkit.sync.modes.local import LocalMode

MIN_REPLACED_ELEMENTS = 16
"""Only slices of at least this size show whether a write has replaced the model. A clamp may change all of a scalar."""
CACHE_SHARE = 0.25
"""The share of the GPU allocator's idle blocks that a rank's own weights may take. Evaluations need the rest."""
VALUE_ATTRIBUTES = frozenset(("data", "T", "mT", "H", "mH", "real", "imag"))
"""The attributes of a tensor that give access to its values."""
METADATA_FUNCTIONS = frozenset(
    (
        *("size", "dim", "numel", "nelement", "stride", "element_size", "__len__", "__hash__"),
        *("is_floating_point", "is_contiguous", "get_device", "zeros_like", "empty_like"),
        *("requires_grad_", "register_hook", "grad", "backward"),
    )
)
"""The names of functions that take a parameter without reading its values."""
_GRADIENT: Any = Tensor.grad


class WriteExtent(enum.IntEnum):
    """What user code has done to the shared weights, from the mildest change to the largest."""

    NONE = 0
    ZEROS = 1
    ELEMENTS = 2
    TENSORS = 3


class WeightLoan:
    """Overwrites parameters with their shared values, and keeps their own values until `end`.

    Args:
        progress: What to add to each bucket's shared values (`sync.loop.latest`).

    Attributes:
        parameters: The lent parameters, by name.
        own: The values that they had.
    """

    def __init__(
        self, local: LocalMode, parameters: Mapping[str, nn.Parameter], progress: Mapping[ModelBucket, Tensor]
    ) -> None:
        self.parameters = parameters
        self._buckets = local.schedule.buckets
        for fragment in local.fragments:
            fragment.trim_heap()
        self._packed: list[tuple[list[Tensor], Tensor]] = []  # Parameters of one kind, and their copy on the host.
        self.own = self._copy_own()
        for bucket in self._buckets:
            self._write_shared(bucket, progress.get(bucket))
        torch.clear_autocast_cache()

    @torch.no_grad()
    def end(self, *, keeps: Collection[str] = ()) -> None:
        """Put the own values back, except into the parameters that `keeps` names."""
        if self._packed and not keeps:
            for weights, flat in self._packed:
                _unpack(flat, weights, self._window_elements)
        else:
            names = [name for name in self.own if name not in keeps]
            copy_by_dtype([self.own[name] for name in names], [self.parameters[name] for name in names])
        torch.clear_autocast_cache()

    def adopt_elements(self) -> WriteExtent:
        """Copy the elements that user code has changed into the shared and the own values. All weights must be lent."""
        extent = WriteExtent.NONE
        for bucket in self._buckets:
            mask = bucket.find_written()
            if not mask.any():
                continue
            own = [piece._replace(parameter=self.own[piece.name]).values for piece in bucket.slices.values()]
            bucket.adopt_written(mask, own)
            masks = [mask[span] for span in bucket.spans.values()]
            if not bucket.global_weights[mask].any():
                extent = max(extent, WriteExtent.ZEROS)
            elif any(len(part) >= MIN_REPLACED_ELEMENTS and 2 * part.sum() > len(part) for part in masks):
                extent = WriteExtent.TENSORS
            else:
                extent = max(extent, WriteExtent.ELEMENTS)
        return extent

    @torch.no_grad()
    def _copy_own(self) -> dict[str, Tensor]:
        if not self.parameters or self._has_room_on_device():
            return dict(zip(self.parameters, clone_all(list(self.parameters.values())), strict=True))
        by_kind: dict[tuple[torch.device, torch.dtype], dict[str, Tensor]] = {}
        for name, weight in self.parameters.items():
            by_kind.setdefault((weight.device, weight.dtype), {})[name] = weight
        copies = {}
        for named in by_kind.values():
            weights = list(named.values())
            flat = _pack(weights, self._window_elements)
            self._packed.append((weights, flat))
            for (name, weight), copy in zip(named.items(), flat.split([each.numel() for each in weights]), strict=True):
                copies[name] = copy.view(weight.shape)
        return copies

    @property
    def _window_elements(self) -> int:
        return self._buckets[0].workspace.window_elements

    def _has_room_on_device(self) -> bool:
        device = next(iter(self.parameters.values())).device
        if self._buckets[0].global_weights.device == device:
            return True
        # The state did not fit on the GPU, but between steps the blocks of the activations are idle.
        idle_bytes = reserved_bytes(device) - allocated_bytes(device)
        return sum(weight.nbytes for weight in self.parameters.values()) <= CACHE_SHARE * idle_bytes

    def _write_shared(self, bucket: ModelBucket, progress: Tensor | None) -> None:
        if bucket.names <= self.parameters.keys():
            if progress is None:
                bucket.write_global()
            else:
                bucket.write(bucket.global_weights + progress)
            return
        lent = {key: piece for key, piece in bucket.slices.items() if piece.name in self.parameters}
        weights = bucket.global_weights if progress is None or not lent else bucket.global_weights + progress
        for key, piece in lent.items():
            shared = weights[bucket.spans[key]].view(piece.values.shape)
            piece.values.copy_(Workspace(piece.parameter.device).load(shared))


def _pack(weights: Sequence[Tensor], window_elements: int) -> Tensor:
    """Return the concatenated weights on the host. They cross the bus in windows, because each copy has to wait."""
    flat = torch.empty(sum(weight.numel() for weight in weights), dtype=weights[0].dtype, device="cpu")
    for window in split_into_windows(weights, window_elements):
        with Workspace(weights[0].device).writing(flat[window.span]) as gathered:
            window.gather(gathered)
    return flat


def _unpack(flat: Tensor, weights: Sequence[Tensor], window_elements: int) -> None:
    for window in split_into_windows(weights, window_elements):
        window.scatter(Workspace(weights[0].device).load(flat[window.span]))


class ReadTrap:
    """Calls a function once, just before Python code reads the values of any armed parameter.

    A loan after every micro-batch would cost more than most scripts could gain, because few read their weights there.
    The trap changes the parameters' class instead. It misses views that were taken earlier, and native code.
    """

    def __init__(self, on_read: Callable[[], None]) -> None:
        armed: list[nn.Parameter] = []
        self._armed = armed

        def spring() -> None:
            _disarm(armed)
            on_read()

        @never_compiled
        def call(function: Any, args: Any, kwargs: Any) -> Any:
            if armed and _reads_values(function):
                spring()
            with without_subclass_functions():
                return function(*args, **kwargs)

        class ArmedParameter(nn.Parameter):
            @classmethod
            def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
                return call(func, args, kwargs or {})

            # Clipping reads this several times per parameter, and the path through `call` is ten times slower.
            grad = property(_read_gradient, _GRADIENT.__set__, _GRADIENT.__delete__)  # pyright: ignore[reportAssignmentType]

            def __deepcopy__(self, memo: Any) -> Any:
                spring()  # The copy would otherwise get this class.
                return nn.Parameter.__deepcopy__(self, memo)

        self._armed_class = ArmedParameter

    @property
    def is_armed(self) -> bool:
        """Whether the trap waits for a read."""
        return bool(self._armed)

    @staticmethod
    def sees_all_reads(parameters: Iterable[nn.Parameter]) -> bool:
        """Return whether Python code has no way to the values of these unarmed parameters but through them."""
        return all(type(parameter) is nn.Parameter and not has_aliases(parameter) for parameter in parameters)

    def arm(self, parameters: Iterable[nn.Parameter]) -> None:
        """Watch these parameters, except instances of subclasses."""
        for parameter in parameters:
            if type(parameter) is nn.Parameter:
                parameter.__class__ = self._armed_class
                self._armed.append(parameter)

    def disarm(self) -> None:
        """Stop watching."""
        _disarm(self._armed)


def _read_gradient(parameter: nn.Parameter) -> Tensor | None:
    with without_subclass_functions():
        return _GRADIENT.__get__(parameter)


def _disarm(armed: list[nn.Parameter]) -> None:
    while armed:
        armed.pop().__class__ = nn.Parameter


def _reads_values(function: Any) -> bool:
    name = getattr(function, "__name__", "")
    if name in ("__get__", "__set__", "__delete__"):
        return getattr(function.__self__, "__name__", "") in VALUE_ATTRIBUTES
    return name not in METADATA_FUNCTIONS
