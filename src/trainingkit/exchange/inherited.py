"""Error-feedback residuals of shards that changed owner on resume. They are kept until they have been sent."""

from __future__ import annotations

import torch

from trainingkit.exchange.parts import Residuals


class InheritedResiduals:
    """The double-buffered residuals of one part that lie outside this rank's own range.

    Buffers that may hold such residuals are tracked by address, because a commit swaps them without notice.

    Args:
        residuals: The part's residuals.
        own_range: The elements that this rank encodes, whose residuals the codec manages.
    """

    def __init__(self, residuals: Residuals, own_range: slice) -> None:
        self._residuals = residuals
        self._range = own_range
        self._holders: set[int] = set()
        if any(bool(each.any()) for each in self._slices_outside_range(residuals.own)):
            self._holders.add(residuals.own.data_ptr())
        self._clear(residuals.own_next)

    def add_to(self, rows: torch.Tensor) -> None:
        """Add the residuals to fp32 values of shape [rows, range] before a round."""
        if self._residuals.kept:
            self._holders.add(self._residuals.own.data_ptr())
            self._residuals.kept = False
        if self._has_inherited:
            own = self._residuals.own.view(rows.shape)
            carried = self._range.start // rows.shape[1]
            for row in range(len(rows)):
                if row != carried:
                    rows[row].add_(own[row])

    def settle(self, *, counted: bool) -> None:
        """Zero the pending buffer, or carry the residuals over if this rank was excluded from the mean."""
        buffer = self._residuals.own_next
        if self._has_inherited and not counted:
            for new, old in zip(
                self._slices_outside_range(buffer), self._slices_outside_range(self._residuals.own), strict=True
            ):
                new.copy_(old)
            self._holders.add(buffer.data_ptr())
        elif buffer.data_ptr() in self._holders:
            self._clear(buffer)

    @property
    def _has_inherited(self) -> bool:
        return self._residuals.own.data_ptr() in self._holders

    def _clear(self, buffer: torch.Tensor) -> None:
        for each in self._slices_outside_range(buffer):
            each.zero_()
        self._holders.discard(buffer.data_ptr())

    def _slices_outside_range(self, buffer: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return buffer[: self._range.start], buffer[self._range.stop :]
