"""Give a script's evaluations and saves the update that a hidden exchange has not applied yet.

The mean gradient is on its way to every rank already, so one rank alone can wait for it. The update is only previewed:
the next step still applies it, after the script has clipped it or chosen to skip it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping

import torch
from torch import Tensor, nn

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.tensors import preserved_versions
from trainingkit.optim.trial_step import TrialWeights
from trainingkit.sync.loop.latest import Habit
from trainingkit.sync.loop.writes import Summarizer, TensorSummary
from trainingkit.sync.script.drift import sample_elements


class UpdatePreview:
    """Holds the weights after the pending update, from their first use until the next training pass.

    Weights that the script has written since its last step are evaluated and saved as they are.

    Args:
        trial: The weights of training passes, which the model may hold.
        compute: Waits for the exchange, and returns the weights after its update.
    """

    def __init__(
        self, parameters: Mapping[str, nn.Parameter], trial: TrialWeights, compute: Callable[[], TrialWeights]
    ) -> None:
        self._parameters = parameters
        self._largest = max(parameters.values(), key=Tensor.numel)
        self._trial = trial
        self._compute = compute
        self._habit = Habit()
        self._steps = 0
        self._sample: Tensor | None = None  # It is None while no update can be previewed.
        self._weights: TrialWeights | None = None
        self._summarizer = Summarizer()
        self._before: dict[str, TensorSummary] = {}

    def after_step(self) -> None:
        """Note that a step has left an update pending."""
        self._steps += 1
        self._sample = sample_elements(self._largest)
        self.release()

    def cancel(self, *_: object) -> None:
        """Note that the update has been taken, or that the script loads other weights."""
        self._sample = None
        self.release()

    def release(self) -> None:
        """Free the previewed weights, and take them out of the model if they are there."""
        if self._weights is not None:
            self._weights.unload()
        self._weights = None

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Preview nothing in this context, because the model holds the updated weights."""
        sample = self._sample
        self._sample = None
        try:
            yield
        finally:
            self._sample = sample

    @cpu_default_device()
    def find(self, name: str | None = None) -> TrialWeights | None:
        """Return the previewed weights, unless the script has written this parameter, or any, since its last step."""
        # Waiting in every step, as for a moving average, would undo the hiding.
        if self._sample is None or self._habit.count(self._steps):
            return None
        if self._weights is not None and self._weights.is_loaded:  # The model holds them.
            return None
        was_loaded = self._trial.is_loaded
        self._trial.unload()
        try:
            return self._find_for_real_weights(self._sample, name)
        finally:
            if was_loaded:
                self._trial.load()

    def find_saved_value(self, name: str, held: Tensor) -> Tensor:
        """Return the value of a parameter for a checkpoint, given the one in the model."""
        preview = self.find(name)
        return held if preview is None else preview.weights.get(self._parameters[name], held).to(held.device)

    def _find_for_real_weights(self, sample: Tensor, name: str | None) -> TrialWeights | None:
        current = sample_elements(self._largest)
        if current.dtype != sample.dtype or not torch.equal(current.cpu(), sample.cpu()):
            return None
        if self._weights is None:
            # A forward pass may still await its backward pass.
            with torch.inference_mode(False), preserved_versions(list(self._parameters.values())):
                self._weights = self._compute()
            self._before = self._summarizer.summarize(self._parameters).split()
            return self._weights
        if name is None:
            now = self._summarizer.summarize(self._parameters).split()
        else:
            now = {name: self._summarizer.summarize_part(self._parameters, name)}
        has_moved = current.device != sample.device
        is_unchanged = all(summary.equals(self._before[key], has_moved=has_moved) for key, summary in now.items())
        return self._weights if is_unchanged else None
