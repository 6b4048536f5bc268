"""Autocast around the forward pass and the loss, with per-module overrides.

Parameters, gradients and optimizer state keep their dtypes.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule

from trainingkit.compat.grouped_matmul import register_grouped_mm_autocast
from trainingkit.core.units import format_plural
from trainingkit.device import gpu_supports
from trainingkit.models.forward_wrappers import Slot, unwrap_forward
from trainingkit.precision.frozen_base import has_half_precision_base
from trainingkit.precision.override import FormatOverride, upcast_learned_tokens, weights_in_fp32
from trainingkit.precision.policies import FormatChange, MeasuredPolicy, Policy
from trainingkit.precision.section import PrecisionSection

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}
_NO_CONTEXT = contextlib.nullcontext()


def choose_compute(section: PrecisionSection, device: torch.device, *, cpu_has_bf16: bool) -> tuple[str, str]:
    """Return the default compute format ("bf16", "fp16" or "fp32") and the reason for choosing it.

    With "fp8" and "auto", individual layers can use other formats; see `precision.build`. Training may replace the
    format that "auto" returns here; see `trainer.tuning.compute_dtype`.
    """
    if section.compute in DTYPES:
        return section.compute, "set in the recipe"
    if section.compute == "loss-rate":
        return "bf16", "the initial format of precision.compute = 'loss-rate'"
    if device.type == "cuda":
        if gpu_supports(device, torch.bfloat16):
            return "bf16", "this GPU supports bf16 natively"
        return "fp32", "this GPU does not support bf16 natively"
    if cpu_has_bf16:
        return "bf16", "this CPU supports bf16 natively"
    return "fp32", "this CPU would only emulate bf16"


def forward_context(compute: str, device: torch.device) -> contextlib.AbstractContextManager[object]:
    """Return the autocast context for the forward pass and the loss."""
    if compute == "fp32":
        return _NO_CONTEXT
    register_grouped_mm_autocast()
    return torch.autocast(device.type, dtype=DTYPES[compute])


class ComputePrecision:
    """Provides the precision contexts in which a loop trains and evaluates.

    Args:
        kind: The default format: "fp32", "bf16" or "fp16".
        model: The model whose modules can be pinned to fp32. May be None if only `forward` is used.
        overrides: Per-module overrides, by module name.
        policy: Changes formats during the run.
        offers: The formats and the layer names of each kind of rank, from which the run's policy was chosen.
        weights: The value of `precision.weights`.

    Attributes:
        uses_low_precision: Whether the run uses reduced precision, so that a retry in fp32 can help. All ranks agree.
    """

    def __init__(
        self,
        kind: str,
        device: torch.device,
        model: nn.Module | None = None,
        *,
        overrides: Mapping[str, FormatOverride] | None = None,
        policy: Policy | None = None,
        offers: Sequence[Any] = (),
        weights: str | None = None,
    ) -> None:
        self.policy = policy
        self.offers = list(offers)
        is_low = any(formats != ["fp32"] for formats, _ in offers) if offers else kind != "fp32"
        self.uses_low_precision = is_low or bool(overrides) or policy is not None
        self._kind = kind
        self._device = device
        self._model = model
        sharded = model is not None and any(isinstance(module, FSDPModule) for module in model.modules())
        stores_16_bits = weights == "bf16" or has_half_precision_base(model)
        self._upcast = stores_16_bits and kind == "fp32" and not sharded  # FSDP upcasts what it gathers
        self._overrides = dict(overrides or {})
        self._pinned_names: set[str] = set()
        mixes_formats = weights == "bf16" and kind != "fp32" and self.needs_scaling
        self._token_owners = upcast_learned_tokens(model) if mixes_formats and model is not None else []

    @property
    def is_measuring(self) -> bool:
        """Whether the current step samples the operands of layers, until `after_step` is called."""
        return isinstance(self.policy, MeasuredPolicy) and self.policy.is_measuring

    @property
    def needs_scaling(self) -> bool:
        """Whether fp16 may be used at any point in the run, which requires loss scaling."""
        return self._kind == "fp16" or (self.policy is not None and self.policy.may_use_fp16)

    @property
    def largest(self) -> float:
        """The largest finite value of the formats in use, including fp16 layers in an fp32 model."""
        kind = "fp16" if self._kind == "fp32" and self.needs_scaling else self._kind
        return torch.finfo(DTYPES[kind]).max

    def forward(self) -> contextlib.AbstractContextManager[object]:
        """Return the context for the forward pass and loss of a micro-batch, or for evaluation."""
        if self.policy is not None and torch.is_grad_enabled():
            self.policy.micro_batch()
        if self._upcast and not torch.is_grad_enabled():
            return self.weights()
        return forward_context(self._kind, self._device)

    def weights(self) -> contextlib.AbstractContextManager[None]:
        """Return the context for a forward and backward pass, which upcasts 16-bit weights if matmuls run in fp32.

        Without gradients, `forward` alone is enough.
        """
        return weights_in_fp32(self._model) if self._upcast else _NO_CONTEXT

    @contextlib.contextmanager
    def force_fp32(self) -> Iterator[None]:
        """Run the enclosed code in fp32, to retry a batch.

        Enclose the backward pass too, because activation checkpointing must recompute in the same format.
        """
        kind, previous = self._kind, [(each, each.pinned) for each in self._overrides.values()]
        self._kind = "fp32"
        for each in self._overrides.values():
            each.pinned = True
        try:
            with weights_in_fp32(self._model):
                yield
        finally:
            self._kind = kind
            for each, before in previous:
                each.pinned = before

    def pin_to_fp32(self, modules: Iterable[str]) -> None:
        """Pin modules to fp32 for the rest of the run. All ranks must make the same call between steps.

        Args:
            modules: Names as in `model.named_modules()`. Modules of other pipeline stages are only recorded.
        """
        known = dict(self._model.named_modules()) if self._model is not None else {}
        for name in modules:
            self._pinned_names.add(name)
            if name in known and name not in self._overrides:
                self._overrides[name] = FormatOverride(known[name], self._device)
            if name in known:
                self._overrides[name].pinned = True

    def after_step(self, loss: float, *, committed: bool) -> list[FormatChange]:
        """Apply and return the policy's format changes. Called on all ranks after every step."""
        if self.policy is None:
            return []
        format_changes = self.policy.after_step(loss, committed=committed)
        self._kind = next((change.new for change in format_changes if not change.module), self._kind)
        return format_changes

    def formats(self) -> dict[str, str]:
        """Return the per-module formats that the policy chose or that are pinned to fp32."""
        chosen = self.policy.formats() if self.policy is not None else {}
        fixed = {name: "fp16" for name, each in self._overrides.items() if each.always_fp16}
        return chosen | fixed | dict.fromkeys(sorted(self._pinned_names), "fp32")

    def describe(self) -> str:
        """Return the formats that this rank computes in now, such as "fp16 with loss scaling, 2 modules in fp32"."""
        kind, chosen = "fp32" if "" in self._pinned_names else self._kind, self.formats()
        counts = Counter(chosen.get(name, "fp8") for name in self._overrides)  # Only "fp8" has no policy.
        others = [f"{format_plural(count, 'module')} in {name}" for name, count in counts.items() if name != kind]
        return ", ".join([kind + " with loss scaling" * self.needs_scaling, *others])

    def state_dict(self) -> dict[str, Any]:
        """Return JSON-serializable state, which is empty without a policy or pinned modules."""
        state: dict[str, Any] = {"high": sorted(self._pinned_names)} if self._pinned_names else {}
        return state | ({"policy": self.policy.state_dict()} if self.policy is not None else {})

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the state, ignoring that of a different kind of policy."""
        self.pin_to_fp32(state_dict.get("high", ()))
        if self.policy is not None and self.policy.kind == state_dict.get("policy", {}).get("kind"):
            self.policy.load_state_dict(state_dict["policy"])
            self._kind = self.policy.formats().get("", self._kind)

    def close(self) -> None:
        """Remove all per-module overrides."""
        for each in self._overrides.values():
            each.remove()
        for module in self._token_owners:
            unwrap_forward(module, Slot.PRECISION)
        self._overrides, self._token_owners = {}, []
