"""The trials of each case: three for each method, of which the first is timed.

The first ones are starting points and not yet the winners of a comparison. After `--part tune`, move each method's best
trial to the front, adjust lengths that miss or far exceed the target, and set `tuned`.

DDP shares the curves of one host with the same global batch, and a larger batch stands for gradient accumulation.
"""

from __future__ import annotations

from typing import Any

from trainingkit.bench.headline.cases import FULL, LORA, SCRATCH
from trainingkit.bench.headline.spec import Case, Method, Plan, Trial


def _adamw(lr: float) -> dict[str, Any]:
    return {"kind": "adamw", "lr": lr, "weight_decay": 0.0}


def _muon(muon_lr: float, lr: float, **more: float) -> dict[str, Any]:
    return {"kind": "muon", "muon_lr": muon_lr, "lr": lr, "momentum": 0.85, **more}


def _trial(method: Method, steps: int, batch: int, optimizer: dict[str, Any], **more: Any) -> Trial:
    return Trial(method=method, steps=steps, batch=batch, optimizer=optimizer, **more)


def _plan(case: Case, methods: list[list[Trial]], codec: str) -> Plan:
    """Add plain DDP with AdamW, and DDP's timed trial with `codec`, which shows the effect of compression alone."""
    ddp = next(trials for trials in methods if trials[0].method == "ddp")
    plain = next(trial for trial in ddp if trial.optimizer["kind"] == "adamw").with_settings(method="plain")
    compressed = ddp[0].with_settings(method="compressed", codec=codec, steps=ddp[0].steps * 5 // 4)
    chosen = [*(trials[0] for trials in methods), plain, compressed]
    return Plan(case, chosen, [trial for trials in methods for trial in trials[1:]], tuned=False)


def _as_ddp(case: Case, trials: list[Trial]) -> list[Trial]:
    return [trial.with_settings(method="ddp", batch=trial.batch // case.hosts) for trial in trials]


def _scratch() -> Plan:
    muon, adamw = _muon(0.03, 0.006), _adamw(0.004)
    alone = [_trial("one-host", 256, 32, _muon(0.02, 0.006)), _trial("one-host", 160, 64, muon)]
    alone.append(_trial("one-host", 512, 32, adamw))
    local = _trial("local-sgd", 288, 8, muon, every=16, outer_momentum=0.5)
    power = _trial("powersgd", 192, 16, muon, rank=16)
    ours = _trial("ours", 288, 8, _muon(0.03, 0.006, ns_steps=4, block_rows=64))
    rounds = ("", "outer_momentum=0.5, nesterov=true, ", "tau=2, ")
    methods = [
        [ours.with_settings(codec=f"every(8, {options}embeddings=true)|all|int2") for options in rounds],
        alone,
        _as_ddp(SCRATCH, [alone[1], alone[0], alone[2]]),
        [local, local.with_settings(every=32), local.with_settings(optimizer=adamw, steps=576)],
        [power, power.with_settings(rank=4, steps=256), power.with_settings(optimizer=adamw, steps=384)],
    ]
    return _plan(SCRATCH, methods, "all|int4+embeddings")


def _full() -> Plan:
    """Local SGD has no trials: at 10 Mbit/s one round sends 164 MB, which takes longer than one host's whole run."""
    adamw, muon = _adamw(2e-4), _muon(2e-3, 2e-4, weight_decay=0.0)
    alone = [_trial("one-host", 48, 4, adamw), _trial("one-host", 48, 4, _adamw(4e-4)), _trial("one-host", 24, 8, muon)]
    power = _trial("powersgd", 32, 4, adamw, rank=4)
    ours = _trial("ours", 64, 2, adamw)
    rounds = ("16", "16, outer_momentum=0.5, nesterov=true", "16, tau=4")
    methods = [
        [ours.with_settings(codec=f"every({options}, embeddings=true)|topk(0.03)|int4") for options in rounds],
        alone,
        _as_ddp(FULL, alone),
        [power, power.with_settings(rank=8), power.with_settings(optimizer=muon)],
    ]
    return _plan(FULL, methods, "lowrank(48)|int4+embeddings")


def _lora() -> Plan:
    adamw, muon = _adamw(2e-3), _muon(0.005, 2e-3, weight_decay=0.0)
    alone = [_trial("one-host", 48, 4, adamw), _trial("one-host", 48, 4, muon), _trial("one-host", 24, 8, _adamw(4e-3))]
    local = _trial("local-sgd", 64, 2, adamw, every=8)
    power = _trial("powersgd", 64, 2, adamw, rank=1)
    ours = _trial("ours", 64, 2, adamw, codec="every(4)|all|int4")
    methods = [
        [ours, ours.with_settings(codec="all|int4"), ours.with_settings(optimizer=muon)],
        alone,
        _as_ddp(LORA, alone),
        [local, local.with_settings(outer_momentum=0.5), local.with_settings(optimizer=muon)],
        [power, power.with_settings(rank=2), power.with_settings(optimizer=muon)],
    ]
    return _plan(LORA, methods, "all|int4")


PLANS = {plan.case.name: plan for plan in (_scratch(), _full(), _lora())}
