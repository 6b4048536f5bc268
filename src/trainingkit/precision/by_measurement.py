"""`compute = "auto"`: give each linear layer the cheapest format that represents its operands accurately enough.

The first micro-batch of steps 1, 2, 4, 8, ... is sampled, and later one in `EVERY` steps (`precision.operands`). All
ranks use the worst statistics of any rank, so they reach the same decision (`precision.rules`).

Embeddings, the head, routers, norms, attention, reductions and the first layer of a network without embeddings always
stay in the model's default format. The exception is a frozen head on GPUs without bf16 (`precision.build`).
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

from torch import nn

from trainingkit.models.parameters import embeddings, head
from trainingkit.precision.device_formats import FormatOption
from trainingkit.precision.formats import FORMATS
from trainingkit.precision.operands import UNKNOWN, OperandSamples, RoundingStats
from trainingkit.precision.override import FormatOverride
from trainingkit.precision.policy import MaxReduce
from trainingkit.precision.rules import FormatChange, LayerFormatState

EVERY = 128
NO_SPEEDUP = RoundingStats(*[math.inf] * len(RoundingStats._fields))
ROUTERS = ("router", "gate", "wg")
"""Attribute names of mixture-of-experts routers."""


def hidden_linear_layers(model: nn.Module) -> dict[str, nn.Linear]:
    """Return the hidden linear layers by name, excluding routers and subclasses that override `forward`."""
    found = {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, nn.Linear) and type(module).forward is nn.Linear.forward
    }
    of_full_model = getattr(model, "hidden_layers_of_full_model", None)
    if of_full_model is not None:  # the first and last layers of a pipeline stage are not those of the model
        hidden = set(of_full_model())
        return {name: module for name, module in found.items() if module in hidden}
    convolutions = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
    outer = {id(module) for module in head(model)}
    if not (embeddings(model) or any(isinstance(module, convolutions) for module in model.modules())):
        outer |= {id(module) for module in list(found.values())[:1]}
    return {
        name: module
        for name, module in found.items()
        if id(module) not in outer and name.rpartition(".")[2] not in ROUTERS
    }


def is_measured_step(step: int) -> bool:
    """Return whether a step is measured: powers of two at first, then multiples of `EVERY`."""
    return step % EVERY == 0 or (step < EVERY and step & (step - 1) == 0)


class MeasuredPolicy:
    """Chooses the format of each layer from its measured rounding errors.

    Args:
        layers: This rank's layers by name. They start in the format `usual`.
        options: The available formats, cheapest first.
        names: The layer names of all ranks, if ranks hold different layers.
        least_db: Minimum signal-to-noise ratio of a format.
        begin: Initial formats by layer name.
        due: Returns whether a given step is measured.
        sampling: Creates the operand sampler for a measured step.
    """

    kind: ClassVar[str] = "auto"

    def __init__(
        self,
        layers: Mapping[str, FormatOverride],
        options: Sequence[FormatOption],
        usual: str,
        *,
        worst: MaxReduce,
        least_db: float,
        names: Sequence[str] = (),
        begin: Mapping[str, str] | None = None,
        due: Callable[[int], bool] = is_measured_step,
        sampling: Callable[[], OperandSamples] = OperandSamples,
    ) -> None:
        self._layers = layers
        self._options = {option.format: option for option in options}
        self._default_format = usual
        self._due = due
        self._sampling = sampling
        self._max_reduce = worst
        self._least_db = least_db
        self._names = list(names) or list(layers)
        self._states = {name: LayerFormatState(usual) for name in self._names}
        self._steps = 0
        self._samples: OperandSamples | None = None
        for name, chosen in (begin or {}).items():
            if name in self._states and self._is_faster(name, chosen):
                self._states[name].format = nearest_format(chosen, list(self._options))
        self._apply_formats()

    @property
    def may_use_fp16(self) -> bool:
        """Whether fp16 can be chosen, as on GPUs that support fp16 but not bf16."""
        return "fp16" in self._options

    def formats(self) -> dict[str, str]:
        """Return the current format of each layer."""
        return {name: state.format for name, state in self._states.items()}

    def micro_batch(self) -> None:
        """Stop sampling once the step's first micro-batch is done."""
        for layer in self._layers.values() if self._samples is not None and self._step_started else ():
            layer.watcher = None
        self._step_started = True

    def after_step(self, loss: float, *, committed: bool) -> list[FormatChange]:
        """Evaluate the step's samples, if any, and return the resulting format changes."""
        self._steps += 1
        samples, self._step_started = self._samples, False
        self._watch(None)
        format_changes = self._choose_formats(samples, committed=committed) if samples is not None else []
        self._apply_formats()
        return format_changes

    def state_dict(self) -> dict[str, Any]:
        """Return the state as JSON-serializable values."""
        layers = {name: each.state() for name, each in self._states.items()}
        return {"kind": self.kind, "steps": self._steps, "layers": layers}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the state. A format that this device lacks becomes the next more precise one."""
        self._steps = int(state_dict["steps"])
        for name, (chosen, wait, clean) in state_dict["layers"].items():
            if name in self._states:
                self._states[name] = LayerFormatState(nearest_format(chosen, list(self._options)), wait, dict(clean))
        self._apply_formats()

    def _choose_formats(self, samples: OperandSamples, *, committed: bool) -> list[FormatChange]:
        measured = [name for name in self._options if name != "fp32"]
        own = samples.rounding_stats(
            [each.module for each in self._layers.values()], [FORMATS[name] for name in measured]
        )
        by_name = dict(zip(self._layers, own, strict=True))
        local_stats = [
            (by_name[name][place] if self._is_faster(name, kind) else NO_SPEEDUP) if name in by_name else UNKNOWN
            for name in self._names
            for place, kind in enumerate(measured)
        ]
        skipped, *numbers = self._max_reduce([0.0 if committed else 1.0, *itertools.chain.from_iterable(local_stats)])
        if skipped:
            return []  # a step that any rank skipped is not representative
        width = len(UNKNOWN)
        reduced_stats = (RoundingStats(*numbers[begin : begin + width]) for begin in range(0, len(numbers), width))
        format_changes = []
        for name, state in self._states.items():
            old, stats = state.format, {kind: next(reduced_stats) for kind in measured}
            reason = state.record_measurement(stats, list(self._options), self._least_db)
            if reason is not None:
                format_changes.append(FormatChange(name, old, state.format, reason))
        return format_changes

    def _is_faster(self, name: str, kind: str) -> bool:
        """Return whether a format speeds up a layer. Layers of other ranks are left to those ranks."""
        layer = self._layers.get(name)
        return layer is None or kind not in self._options or self._options[kind].is_faster(layer.module)

    def _apply_formats(self) -> None:
        """Apply the chosen formats to the layers, and enable sampling if the next step is measured."""
        for name, layer in self._layers.items():
            chosen = self._states[name].format
            layer.product = self._options[chosen].product
            layer.high = chosen == "fp32" != self._default_format
        self._step_started = False
        self._watch(self._sampling() if self._names and self._due(self._steps + 1) else None)

    def _watch(self, samples: OperandSamples | None) -> None:
        self._samples = samples
        for layer in self._layers.values():
            layer.watcher = samples.watch if samples is not None else None


def nearest_format(name: str, known: Sequence[str]) -> str:
    """Return `name` if it is available, or else the next more precise format."""
    order = list(FORMATS)
    return next((each for each in known if order.index(each) >= order.index(name)), known[-1])
