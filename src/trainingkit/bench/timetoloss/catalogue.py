"""The contenders of the time-to-loss benchmark, named in the syntax of `bench.contenders`.

torchft's LocalSGD and DiLoCo need its manager and a lighthouse process beside the ranks; their arithmetic and their
traffic (fp32 differences in an all-reduce every H steps, for which all ranks wait) are those of `every(10)|none` here.
"""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.optim.registry import OPTIMIZERS

BATCH, SEPARATOR = "batch", "+"
BASELINE = "plain"
COMPRESSION_ALONE = "all|int4"
"""The baseline's optimizer and batch, every step synchronised: only compression differs. It trains until it has the
baseline's loss, so its row is what compression alone brings."""
BF16 = "bf16"
LIMIT = "none"
MUON = "+muon"
DENSE_OF = {LIMIT: BASELINE, LIMIT + MUON: BASELINE + MUON}
"""Maps each communication-free contender to the uncompressed one whose loss curve it uses."""
LOCAL_SGD = "every(10)|none"
DILOCO = "every(10, outer_lr=0.7, outer_momentum=0.9, nesterov=true)|none"
EIGHT = "every(8)|all|int2"
FP32 = "fp32"
IN_FP32 = SEPARATOR + FP32
QUICK = "+muon(muon_lr=0.04, momentum=0.85, ns_steps=4, block_rows=64)+batch(2)"
"""Settings for many cheap steps: a quarter of the batch, Muon on per-head blocks, and a third of the momentum horizon.

They were tuned by hand at full scale with one seed.
"""
WINNER = "every(8, embeddings=true)|all|int2" + QUICK


@dataclass(frozen=True)
class Entry:
    """A contender in the catalogue.

    Args:
        name: The configuration to train.
        label: Its display name.
        timed_as: Another contender with identical traffic, whose step time is reused.
    """

    name: str
    label: str
    timed_as: str = ""

    @property
    def timing(self) -> str:
        """The contender whose step time is used."""
        return self.timed_as or self.name

    @property
    def trained_as(self) -> str:
        """The contender whose loss curve is used."""
        return DENSE_OF.get(self.name, self.name)


TODAY = (
    Entry(BASELINE, "plain DDP, fp32 wire"),
    Entry(BF16, "DDP, bf16 wire"),
    Entry("powersgd-2", "PowerSGD rank 2, one bucket"),
    Entry("powersgd-4", "PowerSGD rank 4, one bucket"),
    Entry(LOCAL_SGD, "LocalSGD every 10 (ours, in place of torchft's)"),
    Entry(DILOCO, "DiLoCo every 10 (ours, in place of torchft's)", timed_as=LOCAL_SGD),
)
"""Existing methods. Two of them are represented by equivalent TrainingKit settings."""

OURS = (
    Entry(COMPRESSION_ALONE, "ours, int4 every step"),
    Entry(EIGHT, "ours, int2 every 8"),
    Entry("plain+muon", "plain DDP with Muon"),
    Entry("all|int4+muon", "ours, int4 every step, Muon"),
    Entry(EIGHT + MUON, "ours, int2 every 8, Muon"),
    Entry(WINNER, "ours, int2 every 8, Muon in blocks, batch of 2"),
)
"""TrainingKit's methods, and plain DDP with Muon to isolate the optimizer's effect."""

LIMITS = (
    Entry(LIMIT, "no communication, AdamW", timed_as=LIMIT),
    Entry(LIMIT + MUON, "no communication, Muon", timed_as=LIMIT + MUON),
)
"""Upper bounds on speed: communication-free step times combined with uncompressed loss curves."""

CATALOGUE = (*TODAY, *OURS, *LIMITS)


def ablation_of(winner: str) -> tuple[Entry, ...]:
    """Return variants of `winner` with one feature removed each, if it combines every(H), a codec and an optimizer.

    One that computes in fp32 already has no precision to put back.

    >>> [entry.name for entry in ablation_of("every(8)|all|int2+muon+batch(2)")]  # doctest: +NORMALIZE_WHITESPACE
    ['every(8)|none+muon+batch(2)', 'all|int2+muon+batch(2)', 'every(8)|all|int2+batch(2)', 'every(8)|all|int2+muon',
     'every(8)|all|int2+muon+batch(2)+fp32']
    """
    way, *others = (part.strip() for part in winner.split(SEPARATOR))
    every, _, codec = way.partition("|")
    kinds = {part.partition("(")[0]: part for part in others}
    optimizer = next((part for kind, part in kinds.items() if kind in OPTIMIZERS.names()), None)
    if not every.startswith("every(") or optimizer is None:
        return ()

    def joined(way: str, without: str | None = None) -> str:
        return SEPARATOR.join([way, *(part for part in others if part != without)])

    batch = kinds.get(BATCH)
    return (
        Entry(joined(f"{every}|none"), f"wire: fp32 in place of {codec}"),
        Entry(
            joined(codec),
            f"H: every step in place of {every}" + (", embeddings in bf16" if "embeddings" in every else ""),
        ),
        Entry(joined(way, optimizer), f"optimizer: AdamW in place of {optimizer}"),
        *([Entry(joined(way, batch), f"batch: the baseline's in place of {batch}")] if batch else []),
        *([] if FP32 in kinds else [Entry(joined(way) + IN_FP32, "precision: computing in fp32 in place of bf16")]),
    )


def list_contenders(winner: str = WINNER) -> list[Entry]:
    """Return all contenders that need a loss curve, in order of priority."""
    judged, ablation = entry_of(winner), ablation_of(winner)
    first = (TODAY[0], judged, TODAY[1], *ablation, *TODAY[2:], *OURS)
    found: dict[str, Entry] = {}
    for entry in first:
        found.setdefault(entry.name, entry)
    return list(found.values())


def entry_of(name: str) -> Entry:
    """Return the catalogue entry for a name, its fp32 variant, or a new entry labeled with the name.

    >>> entry_of("powersgd-2+fp32").label
    'PowerSGD rank 2, one bucket, in fp32'
    """
    known = {entry.name: entry for entry in CATALOGUE}
    other = known.get(name.removesuffix(IN_FP32))
    return known.get(name) or Entry(name, f"{other.label}, in fp32" if other else name)


def is_of_today(entry: Entry) -> bool:
    """Return whether this method, or an equivalent one, is available without TrainingKit."""
    return entry.name.removesuffix(IN_FP32) in {each.name for each in TODAY}
