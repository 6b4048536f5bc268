"""Generate a seeded set of cases that contains every allowed pair of values.

The search is greedy, as in AETG (Cohen et al., 1997). Only a lossless case can be compared closely with plain PyTorch,
so a pair of lossless values counts only if the whole case is lossless.
"""

from __future__ import annotations

import functools
import itertools
import random

from lifecycle.cases import DEFAULT, DIMENSION_OF, DIMENSIONS, LOSSY, Case, ContextCase, Int8Case, StreamedCase
from trainingkit.compat.versions import PARALLEL_PLANS, installed_version

Pair = tuple[str, str]
SEED = 5
CANDIDATES = 2

FIXED_CASES = (
    DEFAULT.using("shard", "compiled", "bf16", "bf16_weights", "adamw_8bit", "padded"),
    DEFAULT.using("replicas", "compiled", "shares", "padded"),
)
"""Pairs alone would not ensure that a recipe compiles packed samples with bf16 shards, or with unequal shares."""
TWO_AXES = {"shard_tensor", "shard_pipeline"}
REGRESSION_CASES = (
    DEFAULT.using("pipeline", "bf16", "shares"),
    DEFAULT.using("moe", "tensor", "adamw", "recompute", "padded", "auto_balance"),
)
"""Pipeline stages once computed in fp32, and trained experts could not be saved. The quick subset always has these."""
PACKED_CASES = (
    DEFAULT.using("replicas", "lora", "ragged", "recompute"),
    DEFAULT.using("bf16", "adamw", "padded"),
)
"""Packing and fused layers need a recipe and text with padding. The quick subset always has these."""
INT8_CASES = tuple(
    Int8Case(*DEFAULT.using("lora", *values))
    for values in (
        ("replicas", "bf16", "adamw", "auto_codec", "ragged", "recompute", "two_disks"),
        ("encoder", "replicas", "int4", "shares", "selective", "padded", "accumulate"),
        ("moe", "replicas", "local_steps", "fp16", "muon", "compiled"),
        ("vision", "bf16_weights", "adamw_8bit", "budget"),
        ("pipeline", "adamw", "ragged"),
    )
)
"""int8 with each family, codec, optimizer and kind of checkpointing. Other meshes and entry points do not use it."""
_MESH_PAIRS = {pair for pair in itertools.combinations(DIMENSION_OF, 2) if DIMENSIONS["mesh"].keys() & pair}
"""The mesh has the most values, so its pairs determine the number of cases and are placed first."""


def is_required(pair: Pair) -> bool:
    """Return whether a pair of values must be tested. Two-axis meshes are paired only with family and padding."""
    return TWO_AXES.isdisjoint(pair) or any(DIMENSION_OF[value] in ("family", "padding") for value in pair)


def pairs_of(case: Case) -> set[Pair]:
    """Return the pairs that a case covers, each in the order of `DIMENSIONS`."""
    pairs = itertools.combinations(case, 2)
    return set(pairs if case.lossless else itertools.filterfalse(LOSSY.isdisjoint, pairs))


@functools.cache
def cover() -> tuple[Case, ...]:
    """Return cases that together contain every allowed pair."""
    rng, examples = random.Random(SEED), _simplest_cases()
    cases = list(FIXED_CASES)
    missing = set(examples).difference(*map(pairs_of, cases))
    while missing:
        urgent = sorted(missing & _MESH_PAIRS or missing)
        candidates = [_improve(examples[pair], pair, missing, rng) for pair in rng.choices(urgent, k=CANDIDATES)]
        cases.append(max(candidates, key=lambda case: _score(pairs_of(case) & missing)))
        missing -= pairs_of(cases[-1])
    return tuple(dict.fromkeys((*cases, *REGRESSION_CASES, *PACKED_CASES)))


@functools.cache
def quick_subset() -> tuple[Case, ...]:
    """Return cases of the cover with every value but `TWO_AXES`, preferring few ranks."""
    cases = [FIXED_CASES[0], *REGRESSION_CASES]
    missing = set(DIMENSION_OF).difference(TWO_AXES, *cases)
    while missing:
        gains = {case: missing & set(case) for case in cover()}
        urgent = missing & DIMENSIONS["mesh"].keys() or missing
        scores = {case: len(gain) / case.ranks for case, gain in gains.items() if gain & urgent}
        cases.append(max(scores, key=scores.__getitem__))
        missing -= gains[cases[-1]]
    return tuple(dict.fromkeys((*cases, *PACKED_CASES)))


@functools.cache
def streamed_cover() -> tuple[Case, ...]:
    """Return the cases of the cover on two replicas that stream, as runs do by default on a slow link."""
    cases = (StreamedCase(*case.using("replicas", "local_steps")) for case in cover())
    return tuple(dict.fromkeys(filter(Case.is_allowed, cases)))


@functools.cache
def context_cover() -> tuple[Case, ...]:
    """Return the sharded recipes of the cover with context ranks in place of the shard ranks, on text."""
    sharded = (case for case in cover() if case.entry == "recipe" and "shard" in case.axes)
    on_text = (case.using("tied") if case.family == "vision" else case for case in sharded)
    cases = (ContextCase(*case.using("recompute") if case.recompute == "budget" else case) for case in on_text)
    return tuple(dict.fromkeys(filter(Case.is_allowed, cases)))


def other_mesh(case: Case) -> Case:
    """Return the case as it resumes on another mesh of at most two ranks."""
    if case.entry == "compress":
        return case.using("replicas" if case.mesh == "shard" else "single", "equal", "eager")
    plain = case.using("equal", "eager", "shared_disk")
    options = [plain.using(mesh, case.codec if mesh == "replicas" else "no_codec") for mesh in DIMENSIONS["mesh"]]
    # A single process could not read the shards on the second disk.
    least = 2 if case.disks == "two_disks" and case.replicas == 1 else 1
    fitting = [each for each in options if each.mesh not in (case.mesh, "zbv") and least <= each.ranks <= 2]
    usable = [option for option in fitting if option.is_allowed() and _libraries_support(option)]
    return random.Random(f"{SEED}-{case}").choice(usable).using(case.disks)


def _libraries_support(case: Case) -> bool:
    """Return whether the installed transformers can run the case's mesh. The oldest one has no parallel plans."""
    needs_plans = case.axes.keys() & {"tensor", "expert"}
    return not (needs_plans and PARALLEL_PLANS.rules_out(installed_version(PARALLEL_PLANS.package)))


def _simplest_cases() -> dict[Pair, Case]:
    """Find an allowed case for each pair that has one. Only the family and the mesh can be needed to enable a pair."""
    bases = [DEFAULT.using(mesh, family) for family in ("tied", "moe") for mesh in DIMENSIONS["mesh"]]
    found = {}
    for first, second in itertools.combinations(DIMENSIONS.values(), 2):
        for pair in filter(is_required, itertools.product(first, second)):
            if case := next(filter(Case.is_allowed, (base.using(*pair) for base in bases)), None):
                found[pair] = case
    return found


def _score(pairs: set[Pair]) -> int:
    """Count the pairs, with extra weight on those in `_MESH_PAIRS`."""
    return len(pairs) + 20 * len(pairs & _MESH_PAIRS)


def _improve(case: Case, pair: Pair, missing: set[Pair], rng: random.Random) -> Case:
    """Change one value at a time unless that covers fewer missing pairs. The cheap defaults are tried last."""
    best, values = _score(pairs_of(case) & missing), rng.sample(list(DIMENSION_OF), len(DIMENSION_OF))
    for value in (*values, *values, *DEFAULT):
        changed = case.using(value)
        gained = pairs_of(changed) & missing
        if _score(gained) >= best and pair in gained and changed.is_allowed():
            case, best = changed, _score(gained)
    return case
