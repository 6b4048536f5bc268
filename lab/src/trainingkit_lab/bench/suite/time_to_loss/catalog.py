"""The contenders of the time-to-loss benchmark, named in the syntax of `bench.contenders`, and their timing groups.

torchft's LocalSGD and DiLoCo need its manager and a lighthouse process beside the ranks. Their arithmetic and their
traffic (fp32 differences in a blocking all-reduce every H steps) are those of `every(10)|none` here.
"""

from __future__ import annotations

from collections.abc import Sequence

BASELINE, BF16, LIMIT = "plain", "bf16", "none"
MUON, IN_FP32 = "+muon", "+fp32"
COMPRESSION_ALONE = "all|int4"
"""It differs from the baseline only by compression, and may train longer to reach the baseline's loss."""
LOCAL_SGD = "every(10)|none"
DILOCO = "every(10, outer_lr=0.7, outer_momentum=0.9, nesterov=true)|none"
EVERY8 = "every(8)|all|int2"
WINNER = "every(8, embeddings=true)|all|int2+muon(muon_lr=0.04, momentum=0.85, ns_steps=4, block_rows=64)+batch(2)"
"""Many cheap steps: a quarter of the batch, Muon on per-head blocks, and a third of the momentum horizon. These
settings were tuned by hand at full scale with one seed."""
EVERY30 = "every(30, tau=1, decay=0.95, embeddings=true)|topk(0.015625)|int2"
"""SparseLoCo's settings. Each sync round is applied one step late, which covers its transfer time."""

EXISTING = {
    BASELINE: "plain DDP, fp32 wire",
    BF16: "DDP, bf16 wire",
    "powersgd-2": "PowerSGD rank 2, one bucket",
    "powersgd-4": "PowerSGD rank 4, one bucket",
    LOCAL_SGD: "LocalSGD every 10 (ours, in place of torchft's)",
    DILOCO: "DiLoCo every 10 (ours, in place of torchft's)",
}
"""The labels of methods that are available without TrainingKit. Two are represented by equivalent settings of it."""
OURS = {
    COMPRESSION_ALONE: "ours, int4 every step",
    EVERY8: "ours, int2 every 8",
    BASELINE + MUON: "plain DDP with Muon",
    COMPRESSION_ALONE + MUON: "ours, int4 every step, Muon",
    EVERY8 + MUON: "ours, int2 every 8, Muon",
    WINNER: "ours, int2 every 8, Muon in blocks, batch of 2",
}
"""TrainingKit's methods, and plain DDP with Muon to isolate the optimizer's effect."""
LIMITS = {LIMIT: "no communication, AdamW", LIMIT + MUON: "no communication, Muon"}
"""Upper bounds on speed: communication-free step times combined with uncompressed loss curves."""
LABELS = EXISTING | OURS | LIMITS
TRAINED_AS = {LIMIT: BASELINE, LIMIT + MUON: BASELINE + MUON}
"""The contenders that use another one's loss curve."""
TIMED_AS = {DILOCO: LOCAL_SGD, COMPRESSION_ALONE: "squeezed"}
"""The contenders that use the step time of another one with identical traffic."""

GROUPS = {
    "judged": (BASELINE, BF16, LIMIT + MUON),
    "today": (BASELINE, BF16, "powersgd-2", "powersgd-4", LOCAL_SGD),
    "ours": (BASELINE, BF16, LIMIT + MUON, COMPRESSION_ALONE + MUON, EVERY8, EVERY8 + MUON, WINNER),
    "ablation": (BASELINE, BASELINE + MUON),
    "every30": (EVERY30,),
}
"""Contenders that fit in memory together. The two references and `COMPRESSION_ALONE` are timed with each group."""
ONLY_ON = {"every30": "10mbit", "ablation": "25mbit"}
"""The groups that are timed on one link only."""


def label_of(name: str) -> str:
    """Return the label of a contender or of its fp32 variant, or else its name.

    >>> label_of("powersgd-2+fp32")
    'PowerSGD rank 2, one bucket, in fp32'
    """
    in_bf16 = LABELS.get(name.removesuffix(IN_FP32))
    return LABELS.get(name, f"{in_bf16}, in fp32" if in_bf16 else name)


def ablation_of(winner: str) -> dict[str, str]:
    """Map each ablation of `winner` to its label. Return {} unless `winner` names every(H) and an optimizer.

    >>> list(ablation_of("every(8)|all|int2+muon+batch(2)"))  # doctest: +NORMALIZE_WHITESPACE
    ['every(8)|none+muon+batch(2)', 'all|int2+muon+batch(2)', 'every(8)|all|int2+batch(2)', 'every(8)|all|int2+muon',
     'every(8)|all|int2+muon+batch(2)+fp32']
    """
    from trainingkit.optim.registry import OPTIMIZERS

    method, *others = (part.strip() for part in winner.split("+"))
    every, _, codec = method.partition("|")
    parts = {part.partition("(")[0]: part for part in others}
    optimizer = next((part for kind, part in parts.items() if kind in OPTIMIZERS.names()), None)
    if not every.startswith("every(") or optimizer is None:
        return {}

    def joined(method: str, without: str | None = None) -> str:
        return "+".join([method, *(part for part in others if part != without)])

    variants = {
        joined(f"{every}|none"): f"wire: fp32 in place of {codec}",
        joined(codec): f"H: every step in place of {every}" + (", embeddings in bf16" if "embeddings" in every else ""),
        joined(method, optimizer): f"optimizer: AdamW in place of {optimizer}",
    }
    if batch := parts.get("batch"):
        variants[joined(method, batch)] = f"batch: the baseline's in place of {batch}"
    if "fp32" not in parts:
        variants[joined(method) + IN_FP32] = "precision: computing in fp32 in place of bf16"
    return variants


def list_contenders(winner: str) -> list[str]:
    """Return all contenders that need a loss curve, in order of priority."""
    return list(dict.fromkeys((BASELINE, winner, BF16, *ablation_of(winner), *EXISTING, *OURS)))


def kinds_of(winner: str, names: Sequence[str] = ()) -> dict[str, dict[str, str]]:
    """Return the contenders' labels, grouped by table section. `winner` and `names` are added if missing."""
    kinds = {"today": dict(EXISTING), "ours": dict(OURS), "ablation": ablation_of(winner), "limit": LIMITS}
    for name in (winner, *names):
        if name not in LABELS and name not in kinds["ablation"]:
            kinds["today" if name.removesuffix(IN_FP32) in EXISTING else "ours"][name] = label_of(name)
    return kinds


def members_of(group: str, winner: str) -> tuple[str, ...]:
    """Return the contenders that are timed together in `group`. "judged" and "ablation" also include `winner`."""
    added = {"judged": (winner,), "ablation": (winner, *ablation_of(winner))}
    return tuple(name for name in dict.fromkeys((*GROUPS[group], *added.get(group, ()))) if name != COMPRESSION_ALONE)


def groups_on(link: str, groups: Sequence[str]) -> list[str]:
    """Filter the contender `groups` to those that are timed at the link rate `link`."""
    return [group for group in groups if ONLY_ON.get(group, link) == link]
