"""Precision policies, which observe finished steps and choose the formats of the following ones.

`compute = "auto"` gives each linear layer the cheapest format that represents its operands accurately enough. The first
micro-batch of steps 1, 2, 4, 8, ... is sampled, and later one in `MEASURE_EVERY` steps (`precision.operands`).
Precision is raised immediately and lowered cautiously: a layer moves to the cheapest format that passed its last `wait`
measurements. If its current format fails a measurement, it moves to a more precise one at once and `wait` doubles.
These rules are deterministic and all ranks use the worst statistics of any rank, so they reach the same decision.

Embeddings, the head, routers, norms, attention, reductions and the first layer of a network without embeddings always
stay in the model's default format. The exception is a frozen head on a GPU that starts in fp32 (`precision.build`).

`compute = "loss-rate"` is a published rule that uses bf16 while the loss changes quickly, and fp16 while it changes
slowly. The rate of change says nothing about whether values fit a format, so `"auto"` measures that directly.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, Protocol

from torch import nn

from trainingkit.models.parameters import embeddings, head
from trainingkit.precision.matmuls import FORMATS, FormatOption
from trainingkit.precision.operands import UNKNOWN, OperandSamples, RoundingStats
from trainingkit.precision.override import FormatOverride

INITIAL_WAIT, MAX_WAIT = 2, 64
MAX_UNDERFLOW = 0.5
"""Fraction of values that may underflow. It is high because gradients contain many negligible values."""
MAX_OVERFLOW = 0.0
MIN_GAIN = math.sqrt(3.0)

MaxReduce = Callable[[Sequence[float]], list[float]]
"""An elementwise max all-reduce. All ranks must call it together, and get bitwise equal results."""

MEASURE_EVERY = 128
NO_SPEEDUP = RoundingStats(*[math.inf] * len(RoundingStats._fields))
ROUTERS = ("router", "gate", "wg")
"""Attribute names of mixture-of-experts routers."""

LOSS_WINDOW = 20
"""Number of steps over which the change in loss is measured."""
SMOOTHING = 0.9


@dataclass(frozen=True)
class FormatChange:
    """A format change that takes effect in the next step. An empty `module` stands for the whole model."""

    module: str
    old: str
    new: str
    reason: str


class Policy(Protocol):
    """Chooses formats during a run. Choices depend only on all-reduced values, so all ranks agree.

    Attributes:
        kind: The value of `precision.compute` that selects this policy.
    """

    kind: ClassVar[str]

    @property
    def may_use_fp16(self) -> bool:
        """Whether this policy can choose fp16."""
        ...

    def formats(self) -> dict[str, str]:
        """Return the current format of each layer. The name "" stands for the whole model."""
        ...

    def micro_batch(self) -> None:
        """Prepare for the forward pass of a micro-batch."""
        ...

    def after_step(self, loss: float, *, committed: bool) -> list[FormatChange]:
        """Return the format changes for the next step. Called on all ranks after every step."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """Return the state as JSON-serializable values."""
        ...

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the saved state."""
        ...


@dataclass
class LayerFormatState:
    """One layer's current format and its recent measurement history.

    Args:
        clean: For each cheaper format, the number of consecutive measurements that it passed.
    """

    format: str
    wait: int = INITIAL_WAIT
    clean: dict[str, int] = field(default_factory=dict)

    def record_measurement(
        self, stats: Mapping[str, RoundingStats], formats: Sequence[str], least_db: float
    ) -> str | None:
        """Record one measurement, and return the reason if it changed the layer's format.

        Args:
            stats: Statistics by format. Formats without an entry count as accurate enough.
            formats: The available formats, cheapest first.
            least_db: Minimum signal-to-noise ratio of a format.
        """
        if not all(each.is_measured for each in stats.values()):
            return None
        problems = {name: rejection_reason(stats[name], least_db) if name in stats else None for name in formats}
        place, reason = formats.index(self.format), problems[self.format]
        more_precise = formats[place + 1 :]
        if reason is not None and more_precise:
            self.format = next((name for name in more_precise if problems[name] is None), more_precise[-1])
            self.clean = {}
            self.wait = min(2 * self.wait, MAX_WAIT)
            return reason
        cheaper = formats[:place]
        self.clean = {name: 0 if problems[name] else self.clean.get(name, 0) + 1 for name in cheaper}
        ready = next((name for name in cheaper if self.clean[name] >= self.wait), None)
        if ready is None:
            return None
        self.format, self.clean = ready, {}
        return f"signal to noise of {stats[ready].snr_db:.1f} dB, and {self.wait} consecutive measurements passed"

    def state(self) -> list[Any]:
        """Return the state as JSON-serializable values."""
        return [self.format, self.wait, self.clean]


def rejection_reason(stats: RoundingStats, least_db: float) -> str | None:
    """Return why a format with these statistics is too inaccurate, or None if it is acceptable."""
    if stats.overflow > MAX_OVERFLOW:
        return "an operand overflows the format, or contains NaN or Inf"
    if stats.snr_db < least_db:
        return f"signal to noise of {stats.snr_db:.1f} dB, below {least_db:g}"
    if stats.underflow > MAX_UNDERFLOW:
        return f"{stats.underflow:.0%} of the values underflow to zero"
    if stats.gain < MIN_GAIN:
        return f"the rounding error is {1 / max(stats.gain, 1e-09):.1f} times the weight gradient"
    return None


def hidden_linear_layers(model: nn.Module) -> dict[str, nn.Linear]:
    """Return the hidden linear layers by name, excluding routers and subclasses that override `forward`."""
    layers = {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, nn.Linear) and type(module).forward is nn.Linear.forward
    }
    of_full_model = getattr(model, "hidden_layers_of_full_model", None)
    if of_full_model is not None:  # the first and last layers of a pipeline stage are not those of the model
        hidden = set(of_full_model())
        return {name: module for name, module in layers.items() if module in hidden}
    convolutions = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
    outer = {id(module) for module in head(model)}
    if not (embeddings(model) or any(isinstance(module, convolutions) for module in model.modules())):
        outer |= {id(module) for module in list(layers.values())[:1]}
    return {
        name: module
        for name, module in layers.items()
        if id(module) not in outer and name.rpartition(".")[2] not in ROUTERS
    }


def is_measured_step(step: int) -> bool:
    """Return whether a step is measured: powers of two at first, then multiples of `MEASURE_EVERY`."""
    return step % MEASURE_EVERY == 0 or (step < MEASURE_EVERY and step & (step - 1) == 0)


class MeasuredPolicy:
    """Chooses the format of each layer from its measured rounding errors.

    Args:
        layers: This rank's layers by name. They start in `default_format`.
        options: The available formats, cheapest first.
        names: The layer names of all ranks, if ranks hold different layers.
        least_db: Minimum signal-to-noise ratio of a format.
        initial: Initial formats by layer name.
        is_measured: Returns whether a given step is measured.
        make_sampler: Creates the operand sampler for a measured step.
    """

    kind: ClassVar[str] = "auto"

    def __init__(
        self,
        layers: Mapping[str, FormatOverride],
        options: Sequence[FormatOption],
        default_format: str,
        *,
        max_reduce: MaxReduce,
        least_db: float,
        names: Sequence[str] = (),
        initial: Mapping[str, str] | None = None,
        is_measured: Callable[[int], bool] = is_measured_step,
        make_sampler: Callable[[], OperandSamples] = OperandSamples,
    ) -> None:
        self._layers = layers
        self._options = {option.format: option for option in options}
        self._default_format = default_format
        self._is_measured = is_measured
        self._make_sampler = make_sampler
        self._max_reduce = max_reduce
        self._least_db = least_db
        self._names = list(names) or list(layers)
        self._states = {name: LayerFormatState(default_format) for name in self._names}
        self._steps = 0
        self._samples: OperandSamples | None = None
        for name, chosen in (initial or {}).items():
            if name in self._states and self._is_faster(name, chosen):
                self._states[name].format = self._available(chosen)
        self._apply_formats()

    @property
    def may_use_fp16(self) -> bool:
        """Whether fp16 can be chosen, as on GPUs that support fp16 but not bf16."""
        return "fp16" in self._options

    @property
    def is_measuring(self) -> bool:
        """Whether the current step samples operands."""
        return self._samples is not None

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
        self._attach_sampler(None)
        format_changes = self._choose_formats(samples, committed=committed) if samples is not None else []
        self._apply_formats()
        return format_changes

    def state_dict(self) -> dict[str, Any]:
        """Return the state as JSON-serializable values."""
        layers = {name: each.state() for name, each in self._states.items()}
        return {"kind": self.kind, "steps": self._steps, "layers": layers}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the state, replacing any format that this device lacks."""
        self._steps = int(state_dict["steps"])
        for name, (chosen, wait, clean) in state_dict["layers"].items():
            if name in self._states:
                self._states[name] = LayerFormatState(self._available(chosen), wait, dict(clean))
        self._apply_formats()

    def _available(self, name: str) -> str:
        """Return this device's replacement for a format. A model in fp16 also uses it in place of bf16."""
        return "fp16" if (name, self._default_format) == ("bf16", "fp16") else nearest_format(name, list(self._options))

    def _choose_formats(self, samples: OperandSamples, *, committed: bool) -> list[FormatChange]:
        measured = [name for name in self._options if name != "fp32"]
        layer_stats = samples.rounding_stats(
            [each.module for each in self._layers.values()], [FORMATS[name] for name in measured]
        )
        by_name = dict(zip(self._layers, layer_stats, strict=True))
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
        """Return whether a format speeds up a layer. For a layer on another rank, that rank decides."""
        layer = self._layers.get(name)
        return layer is None or kind not in self._options or self._options[kind].is_faster(layer.module)

    def _apply_formats(self) -> None:
        """Apply the chosen formats to the layers, and enable sampling if the next step is measured."""
        for name, layer in self._layers.items():
            chosen = self._states[name].format
            layer.product = self._options[chosen].product
            layer.high = chosen == "fp32" != self._default_format
        self._step_started = False
        self._attach_sampler(self._make_sampler() if self._names and self._is_measured(self._steps + 1) else None)

    def _attach_sampler(self, samples: OperandSamples | None) -> None:
        self._samples = samples
        for layer in self._layers.values():
            layer.watcher = samples.watch if samples is not None else None
            layer.fused_watcher = partial(samples.observe, layer.module) if samples else None


def nearest_format(name: str, available: Sequence[str]) -> str:
    """Return `name` if it is available, or else the next more precise format."""
    order = list(FORMATS)
    return next((each for each in available if order.index(each) >= order.index(name)), available[-1])


class LossRatePolicy:
    """Switches the whole model between bf16 and fp16, depending on how fast the loss changes.

    Args:
        threshold: Relative change of the smoothed loss over `LOSS_WINDOW` steps above which bf16 is used.
    """

    kind: ClassVar[str] = "loss-rate"
    may_use_fp16 = True

    def __init__(self, threshold: float, *, max_reduce: MaxReduce) -> None:
        self._threshold = threshold
        self._max_reduce = max_reduce
        self._steps = 0
        self._smoothed = math.nan
        self._previous_loss = math.nan
        self.format = "bf16"

    def formats(self) -> dict[str, str]:
        """Return the format of the whole model, under the empty module name."""
        return {"": self.format}

    def micro_batch(self) -> None:
        """Do nothing; this policy does not observe the forward pass."""

    def after_step(self, loss: float, *, committed: bool) -> list[FormatChange]:
        """Update the smoothed loss, and choose the format at the end of each window."""
        self._steps += 1
        if math.isfinite(loss):
            old = self._smoothed
            self._smoothed = loss if math.isnan(old) else SMOOTHING * old + (1 - SMOOTHING) * loss
        if self._steps % LOSS_WINDOW:
            return []
        now = self._max_reduce([self._smoothed if math.isfinite(self._smoothed) else -math.inf])[0]
        before, self._previous_loss = self._previous_loss, now
        if not (math.isfinite(before) and math.isfinite(now) and before):
            return []
        change, old = abs(now - before) / abs(before), self.format
        self.format = "bf16" if change > self._threshold else "fp16"
        if self.format == old:
            return []
        faster = "more" if self.format == "bf16" else "not more"
        reason = f"the loss changed by {change:.2%} in {LOSS_WINDOW} steps, {faster} than {self._threshold:.2%}"
        return [FormatChange("", old, self.format, reason)]

    def state_dict(self) -> dict[str, Any]:
        """Return the state as JSON-serializable values."""
        known = {"smoothed": self._smoothed, "before": self._previous_loss}
        finite = {name: value for name, value in known.items() if math.isfinite(value)}
        return {"kind": self.kind, "steps": self._steps, "format": self.format, **finite}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the saved state."""
        self._steps, self.format = int(state_dict["steps"]), str(state_dict["format"])
        self._smoothed = float(state_dict.get("smoothed", math.nan))
        self._previous_loss = float(state_dict.get("before", math.nan))
