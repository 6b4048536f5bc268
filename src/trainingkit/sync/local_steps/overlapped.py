"""Keep the bus traffic of offloaded sync rounds away from the training thread.

An offloaded round moves about 40 bytes per element between the host and the GPU. If it is delayed, the training thread
needs only two tensors of it, and the exchange threads handle all others during the next steps:

    training thread    copies the local weights
    first stage        subtracts them from the shared weights, and encodes the difference
    last stage         decodes the mean, and computes the `Outcome` beside the current state
    training thread    swaps the outcome in, and adds its change to the local weights

Those two tensors stay on the GPU if there is room, so that the training thread does not use the bus at all.

An outcome is only a shortcut. It is discarded if the round is dropped, or if the state changes before it is applied.
`ModelBucket` then computes the same bits on the training thread.
"""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from trainingkit.core.exchange_plan import HIERARCHICAL
from trainingkit.device import Event, to_device
from trainingkit.sync.every import Every
from trainingkit.sync.local_steps.bucket import (
    ModelBucket,
    Sampler,
    select_elements,
    subtract_from_rounded,
)
from trainingkit.sync.local_steps.outer import OuterOptimizer
from trainingkit.sync.local_steps.slices import WeightSlice
from trainingkit.sync.transport import RoundTransport


def can_overlap(every: Every, wire: RoundTransport) -> bool:
    """Return whether rounds should use `OverlappedBucket`. Islands read their update on the training thread."""
    return wire.offload and wire.limits.overlaps and every.lag > 0 and wire.exchange != HIERARCHICAL


@dataclass
class Outcome:
    """A bucket's flat tensors as they will be after the round in flight.

    Args:
        change: What the round adds to the local weights.
        launched, residuals: Their values once the rank has kept a part of its progress, if it keeps any.
    """

    global_weights: Tensor
    outer: OuterOptimizer
    change: Tensor
    launched: Tensor | None = None
    residuals: Tensor | None = None


class OverlappedBucket(ModelBucket):
    """A bucket whose state is on the host, and whose rounds are delayed. Its exchange threads never touch the model.

    Args:
        holds: Whether the GPU has room for one flat tensor while a round is in flight.
    """

    def __init__(
        self,
        slices: dict[str, WeightSlice],
        every: Every,
        wire: RoundTransport,
        weight: Callable[[], float],
        *,
        holds: bool,
    ) -> None:
        self._holds = holds
        self._held: Tensor | None = None  # It has the weights at the start of the round, and later the change.
        self._outcome: Outcome | None = None
        super().__init__(slices, every, wire, weight)

    # The training thread

    def compute_update(self, sample: Sampler) -> Tensor:
        """Copy the local weights, from which the first stage computes the update. Return their extremes."""
        self._sends_zeros = False
        self._dtypes = self._list_dtypes()
        self.launched = torch.empty_like(self.global_weights)
        self._held = torch.empty_like(self.launched, device=self.workspace.device) if self._holds else None
        extremes = []
        for window in self._local_windows():
            with self.workspace.writing(self._start_weights[window.span]) as local:
                self._read_window(window, local)
                extremes += local.aminmax() if window.elements else ()
        sample(self, self._select_update)
        return torch.stack(extremes) if extremes else self._decayed.new_zeros(0)

    def discard_update(self) -> None:
        """Send zeros instead of the update."""
        self._sends_zeros = True
        self.read(self._start_weights)

    def apply(self, sample: Sampler | None) -> None:
        """Swap the outcome in, and update the local weights."""
        outcome = self._outcome
        if outcome is None:
            super().apply(sample)
            return
        if sample is not None:
            sample(self, partial(select_elements, self.mean()))
        self.release()
        self.global_weights = outcome.global_weights
        self.outer = outcome.outer
        self.add_to_local(outcome.change)

    def release(self) -> None:
        """Free the buffers of a sync round that has been applied or dropped."""
        super().release()
        self._held = None
        self._outcome = None

    def abandon(self) -> Tensor | None:
        """Release a sync round that has arrived or failed. Return the weights at its start."""
        self._discard_outcome()
        return super().abandon()

    def forget_residuals(self) -> None:
        """Drop the residuals."""
        self._discard_outcome()
        super().forget_residuals()

    def adopt_replaced(self, name: str) -> None:
        """Copy a parameter's local value into the shared weights, and reset its momentum and residuals."""
        self._discard_outcome()
        super().adopt_replaced(name)

    def shift_local(self, name: str, moved: Tensor) -> None:
        """Adjust a local parameter after another rank has changed its global value by `moved`."""
        self._discard_outcome()
        super().shift_local(name, moved)

    def adopt_written(self, mask: Tensor, own: Sequence[Tensor]) -> None:
        """Copy the masked local weights into the shared weights, and into `own`, a copy of each slice."""
        self._discard_outcome()
        super().adopt_written(mask, own)

    def reset_to_global(self) -> None:
        """Reset the local weights to the global ones. A sync round in flight is later applied on top of them."""
        self._discard_outcome()
        super().reset_to_global()

    def _discard_outcome(self) -> None:
        """Prepare a change of the state, which the exchange threads read until the round has arrived or failed."""
        if self._future is not None:
            concurrent.futures.wait([self._future])
        if self._held is not None and self.launched is not None and self.delta is None:  # The first stage has not run.
            self.workspace.store(self._held, self.launched)
        self._held = None
        self._outcome = None

    def _keep_unsent_progress(self) -> None:
        outcome = self._outcome
        if outcome is None:
            super()._keep_unsent_progress()
            return
        assert outcome.residuals is not None
        self.launched = outcome.launched
        self.parts[0].residuals.own = outcome.residuals

    @property
    def _start_weights(self) -> Tensor:
        """The local weights at the start of the round. If they are held, only the first stage fills `launched`."""
        assert self.launched is not None
        return self.launched if self._held is None else self._held

    def _select_update(self, indices: Tensor) -> Tensor:
        """Return the update at some ascending indices, which are on the host."""
        local = select_elements(self._start_weights, indices)
        shared = to_device(select_elements(self.global_weights, indices), local.device)
        runs = []
        for span, dtype in self._dtypes:
            first, stop = indices.numpy().searchsorted([span.start, span.stop])
            runs.append((slice(first, stop), dtype))
        subtract_from_rounded(shared, local, runs)
        return local

    # The exchange threads

    def _restore_update(self) -> Tensor:
        assert self.launched is not None
        workspace = self.workspace
        delta = workspace.new_scratch(len(self.launched))
        for window in workspace.windows(len(delta)):
            with workspace.writing(delta[window]) as local:
                workspace.store(self._start_weights[window], local)
                if self._held is not None:
                    workspace.store(local, self.launched[window])
                self._subtract_from_global(local, window, self._dtypes)
        self.delta = torch.empty_like(self.launched)  # The last stage stores the mean there.
        return delta.zero_() if self._sends_zeros else delta

    def _after_decode(self, mean: Tensor) -> None:
        assert self._round is not None
        if not (self._round.finite and self._mean_is_finite):
            return
        outcome = self._allocate_outcome(was_counted=self._round.counted)
        workspace = self.workspace
        for window in workspace.windows(len(mean)):
            shared = workspace.load(self.global_weights[window])
            launched = self._compute_launched(outcome, window)
            self.outer.step(shared, workspace.load(mean[window]).clone(), window, into=outcome.outer)
            workspace.store(shared, outcome.global_weights[window])
            workspace.store(shared - launched, outcome.change[window])
        Event(workspace.device).synchronize()  # The training thread reads the change in its own stream.
        self._outcome = outcome

    def _allocate_outcome(self, *, was_counted: bool) -> Outcome:
        like = self.global_weights
        outcome = Outcome(
            global_weights=torch.empty_like(like),
            outer=self.outer.new_empty(),
            change=torch.empty_like(like) if self._held is None else self._held,
        )
        if self._kept_fraction and self.parts and was_counted:
            outcome.launched = torch.empty_like(like)
            pending = self.parts[0].residuals.own_next
            outcome.residuals = torch.empty_like(pending)
            outcome.residuals[len(like) :] = pending[len(like) :]
        return outcome

    def _compute_launched(self, outcome: Outcome, window: slice) -> Tensor:
        """Return a window of `launched` on the GPU, as `_keep_unsent_progress` would leave it."""
        workspace = self.workspace
        if outcome.launched is None or outcome.residuals is None:
            return workspace.load(self._start_weights[window])
        unsent = workspace.load(self.parts[0].residuals.own_next[window])
        launched = workspace.load(self._start_weights[window]) + self._take_kept(unsent, window)
        workspace.store(unsent, outcome.residuals[window])
        workspace.store(launched, outcome.launched[window])
        return launched
