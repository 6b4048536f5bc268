"""Time gradient clipping and AdamW on large models, comparing a recipe's optimizer with PyTorch's implementations.

To save memory, the contenders share parameters, gradients and fp32 moments. The first step of each is not timed.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from trainingkit.bench.paired import Plan, Turns
from trainingkit.bench.paired import measure as take_turns
from trainingkit.bench.result import Check, make_check
from trainingkit.bench.stats import Interval
from trainingkit.core.section import choose
from trainingkit.device import find_cuda, synchronize
from trainingkit.optim import OPTIMIZERS
from trainingkit.sync.gradients.plain import SingleProcess

KIT, FUSED, TWIN, LOOP, SMALL = (
    "recipe",
    "torch fused",
    "torch fused again",
    "loop over tensors",
    "recipe, 8-bit states",
)
CLIP = 1.0
MODELS: dict[str, dict[str, Any]] = {
    "vit-large": {"kind": "vit", "hidden": 1024, "feed_forward": 4096, "layers": 24},
    "bert-large": {"kind": "bert", "hidden": 1024, "feed_forward": 4096, "layers": 24},
    "tiny": {"kind": "vit", "hidden": 64, "feed_forward": 128, "layers": 2},
}
"""Two published model sizes, and a tiny one for quick tests."""


@dataclass(frozen=True)
class UpdateMeasurements:
    """The timings and the memory use for one model."""

    plan: Plan
    turns: Turns
    parameters: int
    bytes_per_parameter: float


def shapes(name: str) -> list[tuple[int, ...]]:
    """Return the parameter shapes of the transformers architecture, without allocating it."""
    from transformers import BertConfig, BertModel, ViTConfig, ViTModel

    sizes = MODELS[name]
    common = {
        "hidden_size": sizes["hidden"],
        "intermediate_size": sizes["feed_forward"],
        "num_hidden_layers": sizes["layers"],
        "num_attention_heads": sizes["hidden"] // 64,
    }
    with torch.device("meta"):
        model = ViTModel(ViTConfig(**common)) if sizes["kind"] == "vit" else BertModel(BertConfig(**common))
    return [tuple(parameter.shape) for parameter in model.parameters()]


def measure(name: str, *, budget_s: float) -> UpdateMeasurements:
    """Time single updates of each contender in alternating trials."""
    device = torch.device("cuda" if find_cuda().count else "cpu")
    generator = torch.Generator(device).manual_seed(0)
    model = nn.ParameterList(
        nn.Parameter(torch.randn(shape, device=device, generator=generator).mul_(0.02)) for shape in shapes(name)
    )
    for parameter in model:
        parameter.grad = torch.randn(parameter.shape, device=device, generator=generator)
    contenders, small = build_update_functions(model)

    def turn(contender: str) -> float:
        synchronize(device)
        began_s = time.perf_counter()
        contenders[contender]()
        synchronize(device)
        return time.perf_counter() - began_s

    for update in contenders.values():
        update()
    plan = Plan(FUSED, TWIN, (KIT,), (LOOP, SMALL), rounds=7, most_rounds=40, budget_s=budget_s)
    turns = take_turns(plan, turn)
    count = sum(parameter.numel() for parameter in model)
    states = [value for state in small.state.values() for value in state.values() if isinstance(value, torch.Tensor)]
    total_bytes = sum(tensor.nbytes for tensor in [*model, *states])
    return UpdateMeasurements(plan, turns, count, total_bytes / count)


def checks(name: str, measured: UpdateMeasurements) -> list[Check]:
    """Check the speedup over PyTorch's fused and for-loop AdamW, and the memory of weights plus 8-bit states."""
    size = Interval(*[measured.bytes_per_parameter] * 3)
    return [
        make_check(f"vs_torch_fused[{name}]", measured.turns.ratio(FUSED, KIT), ">= 1.0"),
        make_check(f"vs_loop[{name}]", measured.turns.ratio(LOOP, KIT), ">= 1.0"),
        make_check(f"bytes_per_parameter[{name}]", size, "<= 7", unit="bytes", bounds="exact"),
    ]


def rows(name: str, measured: UpdateMeasurements) -> list[dict[str, Any]]:
    """Return one table row per contender."""
    return [
        {
            "part": name,
            "way": contender,
            "median_s": measured.turns.median_s(contender),
            "ns_per_parameter": 1e9 * measured.turns.median_s(contender) / measured.parameters,
            "turns": len(seconds),
        }
        for contender, seconds in measured.turns.seconds.items()
    ]


def build_update_functions(model: nn.ParameterList) -> tuple[dict[str, Callable[[], None]], torch.optim.Optimizer]:
    """Return each contender's update function, and the optimizer with 8-bit states."""
    own = choose(OPTIMIZERS, {"kind": "adamw"}, field="optimizer").build(model)
    small = choose(OPTIMIZERS, {"kind": "adamw", "states": "8bit"}, field="optimizer").build(model)
    groups = [{"params": group["params"], "weight_decay": group["weight_decay"]} for group in own.param_groups]
    settings = {name: own.param_groups[0][name] for name in ("lr", "betas", "eps")}
    fused = torch.optim.AdamW([dict(group) for group in groups], fused=True, **settings)
    loop = torch.optim.AdamW([dict(group) for group in groups], foreach=False, fused=False, **settings)
    for other in (fused, loop):
        other.state = own.state
    sync = SingleProcess(model)

    def by_recipe(optimizer: torch.optim.Optimizer) -> Callable[[], None]:
        def update() -> None:
            sync.clip(CLIP)
            optimizer.step()

        return update

    def by_torch(optimizer: torch.optim.Optimizer, *, foreach: bool | None) -> Callable[[], None]:
        def update() -> None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP, foreach=foreach)
            optimizer.step()

        return update

    updates = {KIT: by_recipe(own), SMALL: by_recipe(small), LOOP: by_torch(loop, foreach=False)}
    return updates | dict.fromkeys((FUSED, TWIN), by_torch(fused, foreach=None)), small
