"""A single optimizer that applies torch's Muon to matrices and AdamW to all other parameters.

Muon (K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024) replaces a matrix's momentum
B = U S V^T, of shape [a, b], with an approximation of U V^T. This takes five Newton-Schulz iterations in bf16 of
4 min(a, b)^2 max(a, b) + 2 min(a, b)^3 FLOPs each. Muon stores 4 bytes per parameter, and AdamW 8.

Replicas that start equal and receive the same gradients stay bitwise equal only if their matmuls round alike. That
requires the same hardware, number of threads and torch version, and the same `ns_form`. The iterated form multiplies in
bf16, which is many times slower than the Gram form where bf16 is emulated. The form chosen for `ns_form = "auto"`
replaces "auto" in the parameter group, so it is saved with the optimizer and kept on resume.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import AdamW, Optimizer

from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.device import gpu_supports
from trainingkit.optim import muon_update
from trainingkit.optim.matrix_layout import Layout

Group = dict[str, Any]


class MuonAdamW(Optimizer):
    """Combines Muon and AdamW. The `algorithm` key of each parameter group selects its update.

    The state and groups have the same form as in torch's Muon and AdamW, so schedulers, GradScaler, snapshots and hooks
    see an ordinary optimizer. Muon flattens convolution filters to [out, rest], which is also the shape of their
    `momentum_buffer`. Global optimizer hooks also fire for the inner AdamW.

    Args:
        groups: Each has `params`, `algorithm` ("muon" or "adamw") and that algorithm's settings, with torch's names and
            defaults. Muon also accepts `block_rows` and `ns_form` (see `muon_update`).
        layouts: The layouts of the weights that are not plain [out, in] matrices.
    """

    _layouts: Mapping[Tensor, Layout] = MappingProxyType({})  # A pickled optimizer may lack them.

    def __init__(self, groups: Iterable[Group], layouts: Mapping[Tensor, Layout] | None = None) -> None:
        self._layouts = layouts or {}
        super().__init__(groups, {})

    def __getstate__(self) -> dict[str, Any]:
        """Include the weight layouts in copies and pickles."""
        state: Any = super().__getstate__()
        return {**state, "_layouts": dict(self._layouts)}

    def add_param_group(self, param_group: Group) -> None:
        """Add a parameter group, with missing settings taken from the corresponding torch optimizer."""
        group = {**param_group, "params": list(param_group["params"])}
        reference = _FACTORIES[group["algorithm"]](dict(group))
        super().add_param_group({**reference.defaults, **group})

    def resolve_form(self, choose: Callable[[torch.device], str]) -> bool:
        """Replace `ns_form = "auto"` with `choose(device)` in each group, and return whether any group changed."""
        groups = [group for group in self.param_groups if group.get("ns_form") == "auto" and group["params"]]
        for group in groups:
            group["ns_form"] = choose(group["params"][0].device)
        return bool(groups)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update every parameter that has a gradient, and return the result of `closure`.

        Args:
            closure: Recomputes the gradients and returns the loss.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self.resolve_form(form_without_communication)
        for group in self._groups_for_algorithm("muon"):
            muon_update.step(group, [p for p in group["params"] if p.grad is not None], self.state, self._layouts)
        if groups := self._groups_for_algorithm("adamw"):
            adamw = AdamW(groups)
            adamw.state = self.state
            adamw.step()
        return loss

    def _groups_for_algorithm(self, algorithm: str) -> list[Group]:
        return [dict(group) for group in self.param_groups if group["algorithm"] == algorithm]


def has_native_bf16(device: torch.device) -> bool:
    """Return whether the device multiplies bf16 matrices in hardware."""
    return has_fast_bf16() if device.type == "cpu" else gpu_supports(device, torch.bfloat16)


def form_without_communication(device: torch.device) -> str:
    """Choose the Newton-Schulz implementation (`ns_form`) without communicating with other ranks.

    With several ranks, only the device type counts, because their CPUs or GPUs may be of different models.
    """
    distributed = dist.is_initialized() and dist.get_world_size() > 1
    native = device.type != "cpu" if distributed else has_native_bf16(device)
    return "iterated" if native else "gram"


def _build_meta_muon(group: Group) -> Optimizer:
    """Build torch's Muon on meta tensors, to validate the group's settings and fill in the defaults."""
    matrices = [torch.empty(p.shape, device="meta").flatten(1) for p in group["params"]]
    return torch.optim.Muon([{**group, "params": matrices}])


_FACTORIES: dict[str, Callable[[Group], Optimizer]] = {"muon": _build_meta_muon, "adamw": lambda group: AdamW([group])}
