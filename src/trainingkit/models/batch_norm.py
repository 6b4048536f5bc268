"""Update BatchNorm's running statistics once per step, from the moments of the step's whole batch.

Each micro-batch is still normalized with its own mean and variance. A layer's moments are the count, the sum and the
sum of squares of each channel's inputs. They add up over micro-batches and ranks, so the variance of the total includes
the variance between its parts. They are derived from what the layer computes anyway, without another pass over its
input. They are float64, because a variance is a small difference of two large sums.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.modules import BatchNorm
from trainingkit.compat.tensors import copy_all
from trainingkit.models.forward_wrappers import Forward, Slot, unwrap_forward, wrap_forward
from trainingkit.models.step_statistics import StepStatistic


def has_batch_norm(model: nn.Module) -> bool:
    """Return whether the model normalizes over the samples of a micro-batch, which therefore needs several."""
    return any(isinstance(module, BatchNorm) for module in model.modules())


def tracking_layers(model: nn.Module) -> list[Any]:
    """Return the BatchNorm layers with running statistics, except SyncBatchNorm, which already sees all ranks."""
    layers = [each for each in model.modules() if isinstance(each, BatchNorm)]
    layers = [each for each in layers if not isinstance(each, nn.SyncBatchNorm)]
    return [each for each in layers if each.running_mean is not None and not each.running_mean.is_meta]


class BatchNormStatistics(StepStatistic):
    """The running statistics of some layers, with C channels in all. Between `begin` and `end` they do not change.

    The values are one count per layer, and then the C sums and the C sums of squares.

    Args:
        layers: The result of `tracking_layers`, which must not be empty.
    """

    def __init__(self, layers: list[Any]) -> None:
        self._layers = layers
        self._device = layers[0].running_mean.device
        self._channels = [layer.running_mean.numel() for layer in layers]
        sizes = torch.tensor(self._channels, device="cpu")
        self._layer_of_channel = torch.repeat_interleave(sizes).to(self._device)
        self._first_channels = (sizes.cumsum(0) - sizes).to(self._device)
        self._is_wrapped = False
        self.width = len(layers) + 2 * sum(self._channels)

    def begin(self) -> None:
        """Record the moments of the layers' inputs, instead of updating their running statistics."""
        zeros = torch.zeros(3 * sum(self._channels), dtype=torch.float64, device=self._device)
        for layer, part in zip(self._layers, zeros.split([3 * each for each in self._channels]), strict=True):
            vars(layer)["step_moments"] = part.view(3, -1).to(layer.running_mean.device)
            if not self._is_wrapped:
                wrap_forward(layer, Slot.STATISTICS, _MomentRecorder(layer))
        self._is_wrapped = True

    def end(self) -> Tensor:
        """Stop recording, and return the moments."""
        moments = torch.cat([layer.step_moments.to(self._device) for layer in self._layers], dim=1)
        for layer in self._layers:
            vars(layer)["step_moments"] = None
        return self._pack(moments)

    def apply(self, sums: Tensor) -> None:
        """Update the statistics as one forward pass over the whole batch would. Layers that saw no input keep them."""
        sums = sums.to(self._device)
        self._write(sums, self._momenta()[self._layer_of_channel])
        self._count_step(sums[: len(self._layers)] > 0)

    def buffers(self) -> list[Tensor]:
        """Return the running statistics and the counters."""
        return self._estimates() + self._counters()

    def advance(self, average: Tensor | None, sums: Tensor) -> Tensor:
        """Add one step's moments to a moving average of them, and return that. `replace` takes its sum over ranks.

        Args:
            average: None starts from the running statistics, which then weigh as much as this step.
        """
        moments = self._unpack(sums.to(self._device))
        if average is None:
            mean, variance = self._read()
            previous = moments[0] * torch.stack([torch.ones_like(mean), mean, variance + mean.square()])
        else:
            previous = self._unpack(average.to(self._device))
        average = self._pack(previous.lerp(moments, self._momenta()[self._layer_of_channel]))
        self._count_step(self._to_device([layer.training for layer in self._layers]) > 0)
        return average

    def replace(self, moments: Tensor) -> None:
        """Set the running statistics to the mean and the variance that these moments describe."""
        self._write(moments.to(self._device), 1.0)

    def close(self) -> None:
        """Remove the wrappers from the layers."""
        for layer in self._layers:
            unwrap_forward(layer, Slot.STATISTICS)
            vars(layer).pop("step_moments", None)
        self._is_wrapped = False

    def _pack(self, moments: Tensor) -> Tensor:
        """Convert [3, C] to [width], in which a layer's count appears only once."""
        return torch.cat([moments[0].index_select(0, self._first_channels), moments[1], moments[2]])

    def _unpack(self, values: Tensor) -> Tensor:
        counts = values.index_select(0, self._layer_of_channel)
        return torch.cat([counts, values[len(self._layers) :]]).view(3, -1)

    def _estimates(self) -> list[Tensor]:
        return [layer.running_mean for layer in self._layers] + [layer.running_var for layer in self._layers]

    def _read(self) -> Tensor:
        """Return the running means and variances [2, C]."""
        return torch.cat([each.to(self._device) for each in self._estimates()]).double().view(2, -1)

    def _write(self, values: Tensor, momentum: Tensor | float) -> None:
        count, total, squares = self._unpack(values)
        mean = total / count
        variance = (squares - total * mean).clamp(min=0) / (count - 1)  # BatchNorm tracks the unbiased variance.
        before = self._read()
        after = torch.where(count > 1, before.lerp(torch.stack([mean, variance]), momentum), before)
        estimates = self._estimates()
        copy_all(list(after.flatten().split(2 * self._channels)), estimates)

    def _momenta(self) -> Tensor:
        """Return each layer's momentum. Without one, a layer averages all its steps equally."""
        momenta = self._to_device([-1.0 if layer.momentum is None else layer.momentum for layer in self._layers])
        return torch.where(momenta < 0, 1 / (self._read_counters().double() + 1), momenta)

    def _counters(self) -> list[Tensor]:
        return [layer.num_batches_tracked for layer in self._layers]

    def _read_counters(self) -> Tensor:
        return torch.stack([each.to(self._device) for each in self._counters()])

    def _count_step(self, has_trained: Tensor) -> None:
        counters = self._read_counters() + has_trained
        copy_all(list(counters.unbind()), self._counters())

    def _to_device(self, values: list[float]) -> Tensor:
        return torch.tensor(values, dtype=torch.float64, device="cpu").to(self._device, non_blocking=True)


class _MomentRecorder:
    """Adds the moments of a layer's input to its `step_moments` [3, channels], unless that is None."""

    def __init__(self, layer: Any) -> None:
        self._layer = layer

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        layer = self._layer
        if layer.step_moments is None or not (layer.training and layer.track_running_stats):
            return forward(*args, **kwargs)

        # With a momentum of 1, the layer writes the input's mean and unbiased variance to these tensors.
        mean = torch.zeros_like(layer.running_mean)
        variance = torch.zeros_like(layer.running_var)
        own = self._exchange_state(mean, variance, torch.zeros_like(layer.num_batches_tracked), 1.0)
        try:
            output = forward(*args, **kwargs)
        finally:
            self._exchange_state(*own)

        count = (*args, *kwargs.values())[0].numel() // mean.numel()
        mean = mean.double()
        total = count * mean
        squares = total * mean + (count - 1) * variance.double()
        layer.step_moments = layer.step_moments + torch.stack([torch.full_like(mean, count), total, squares])
        return output

    def _exchange_state(self, mean: Tensor, variance: Tensor, counter: Tensor, momentum: float | None) -> Any:
        layer = self._layer
        previous = layer.running_mean, layer.running_var, layer.num_batches_tracked, layer.momentum
        layer.running_mean = mean
        layer.running_var = variance
        layer.num_batches_tracked = counter
        layer.momentum = momentum
        return previous
