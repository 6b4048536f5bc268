"""Choose one form of Muon's Newton-Schulz iteration for all ranks (see `optim.muon_form`)."""

from __future__ import annotations

import torch

from trainingkit.cluster.messages import all_gather_json
from trainingkit.optim import muon_form
from trainingkit.optim.muon_adamw import MuonAdamW
from trainingkit.sync.control import detect_lost_peers
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.setup.session import Session


def agree_on_muon_form(optimizer: torch.optim.Optimizer, session: Session, events: Dispatcher) -> None:
    """Resolve `ns_form = "auto"`, unless a snapshot has done so. All ranks must call this after restoring."""
    if not isinstance(optimizer, MuonAdamW):
        return
    with detect_lost_peers():
        native = all_gather_json(muon_form.has_native_bf16(session.device), session.control_group)
    if all(native):
        form, reason = "iterated", "all devices support bf16 natively"
    else:
        form, reason = "gram", f"the device of rank {native.index(False)} would only emulate bf16"
    if optimizer.resolve_form(lambda _device: form):
        events.record_decision(0, "optimizer.ns_form", form, reason)
