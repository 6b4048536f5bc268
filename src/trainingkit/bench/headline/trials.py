"""The trials of each case. One trial of each method is timed, and `--part tune` trains the loss curves of all.

The optimizer is chosen on one host, between AdamW and Muon. The timed trials of all distributed methods but plain DDP
then share it and their batch size, so that they differ only in how they communicate and in their length. DDP uses the
curve of one host with the same global batch, and a larger batch stands for gradient accumulation.

The fastest rival of each case, and the fastest distributed one, have at least as many trials as TrainingKit.
"""

from __future__ import annotations

from typing import Any

from trainingkit.bench.headline.cases import FULL, LORA, SCRATCH
from trainingkit.bench.headline.spec import Method, Plan, Trial


def _adamw(lr: float) -> dict[str, Any]:
    return {"kind": "adamw", "lr": lr, "weight_decay": 0.0}


def _muon(muon_lr: float, lr: float, **more: float) -> dict[str, Any]:
    return {"kind": "muon", "muon_lr": muon_lr, "lr": lr, "momentum": 0.85, **more}


def _trial(method: Method, steps: int, batch: int, optimizer: dict[str, Any], **more: Any) -> Trial:
    return Trial(method=method, steps=steps, batch=batch, optimizer=optimizer, **more)


def _scratch() -> Plan:
    muon, small_batch, adamw = _muon(0.03, 0.006), _muon(0.02, 0.006), _adamw(0.004)
    in_blocks, outer = _muon(0.03, 0.006, ns_steps=4, block_rows=64), "outer_momentum=0.5, nesterov=true"
    chosen = [
        _trial("ours", 168, 16, muon, codec=f"every(8, {outer}, embeddings=true)|all|int4"),
        _trial("one-host", 256, 32, small_batch),
        _trial("local-sgd", 176, 16, muon, every=16, outer_momentum=0.5),
        _trial("powersgd", 192, 16, muon, rank=16),
        _trial("ddp", 160, 16, muon),
        _trial("compressed", 160, 16, muon, codec="all|int4+embeddings"),
        _trial("plain", 192, 16, adamw),
    ]
    others = [
        _trial("one-host", 160, 64, muon),
        _trial("one-host", 192, 64, adamw),
        _trial("ours", 288, 8, in_blocks, codec="every(8, embeddings=true)|all|int2"),
        _trial("ours", 224, 8, in_blocks, codec=f"every(8, {outer}, embeddings=true)|all|int2"),
        _trial("ours", 224, 8, in_blocks, codec="every(4, tau=2, outer_lr=1.5, embeddings=true)|all|int2"),
        _trial("ours", 208, 8, small_batch, codec="all|int2+normalise+embeddings"),
        _trial("ours", 208, 8, small_batch, codec="all|int4+embeddings"),
        _trial("ours", 128, 16, muon, codec="all|int4+embeddings"),
        _trial("local-sgd", 160, 16, muon, every=8, outer_momentum=0.5),
        _trial("local-sgd", 144, 16, muon, every=8, outer_momentum=0.5),
        _trial("local-sgd", 144, 16, muon, every=8, outer_momentum=0.7),
        _trial("local-sgd", 160, 16, muon, every=8),
        _trial("local-sgd", 192, 16, muon, every=8, outer_momentum=0.5),
        _trial("local-sgd", 128, 16, muon, every=4, outer_momentum=0.5),
    ]
    return Plan(SCRATCH, chosen, others)


def _full() -> Plan:
    """Local SGD has no trial: at 10 Mbit/s one round sends 164 MB, which takes longer than one host's whole run."""
    adamw, low_rank = _adamw(3e-4), "lowrank(16)|int4+embeddings"
    chosen = [
        _trial("ours", 32, 4, adamw, codec="every(8, embeddings=true)|topk(0.05)|int4"),
        _trial("one-host", 48, 4, _adamw(2e-4)),
        _trial("powersgd", 32, 4, adamw, rank=4),
        _trial("ddp", 28, 4, adamw),
        _trial("compressed", 28, 4, adamw, codec=low_rank),
        _trial("plain", 28, 4, adamw),
    ]
    others = [
        _trial("one-host", 48, 4, _adamw(4e-4)),
        _trial("one-host", 24, 8, adamw),
        _trial("one-host", 24, 8, _muon(2e-3, 2e-4, weight_decay=0.0)),
        _trial("ours", 32, 4, adamw, codec="every(16, embeddings=true)|topk(0.05)|int4"),
        _trial("ours", 28, 4, adamw, codec=low_rank),
        _trial("ours", 28, 4, _adamw(2e-4), codec=low_rank),
        _trial("powersgd", 28, 4, adamw, rank=8),
        _trial("powersgd", 36, 4, adamw, rank=2),
        _trial("powersgd", 28, 4, _adamw(4e-4), rank=4),
    ]
    return Plan(FULL, chosen, others)


def _lora() -> Plan:
    adamw = _adamw(4e-3)
    chosen = [
        _trial("ours", 28, 4, adamw, codec="every(4)|all|int4"),
        _trial("one-host", 24, 8, adamw),
        _trial("local-sgd", 28, 4, adamw, every=4),
        _trial("powersgd", 32, 4, adamw, rank=1),
        _trial("ddp", 24, 4, adamw),
        _trial("compressed", 28, 4, adamw, codec="all|int4"),
        _trial("plain", 24, 4, adamw),
    ]
    others = [
        _trial("one-host", 48, 4, _adamw(2e-3)),
        _trial("one-host", 48, 4, _muon(0.005, 2e-3, weight_decay=0.0)),
        _trial("ours", 24, 4, adamw, codec="all|int4"),
        _trial("local-sgd", 24, 4, adamw, every=4),
        _trial("powersgd", 28, 4, adamw, rank=2),
    ]
    return Plan(LORA, chosen, others)


PLANS = {plan.case.name: plan for plan in (_scratch(), _full(), _lora())}
