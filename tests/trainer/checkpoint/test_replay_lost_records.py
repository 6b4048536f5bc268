"""A rank that lost its journal takes shared state from a peer and keeps its own state from the snapshot."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from support.small_runs import open_alone
from trainingkit.recovery.journal import Coverage, Step
from trainingkit.trainer.checkpoint.replay import find_common_state, reconstruct_state


def feed(batches: int, **other: Any) -> dict[str, Any]:
    """Return a loader's saved state after this many batches."""
    return {"pass": 0, "batches": batches, "pass_random": {"torch": f"of {other}"}, **other}


def state(batches: int, kept: dict[str, Any], **other: Any) -> dict[str, Any]:
    """Return a rank's saved data position, with `kept` as the state registered through `kit.keep`."""
    return {"epoch": 0, "feed": feed(batches, **other), "kept": kept}


def resumed_state(tmp_path: Path, before: dict[str, Any], after: dict[int, dict[str, Any]]) -> dict[str, Any]:
    """Return the data position with which rank 1 resumes."""
    step = Step(9, 1, {}, {}, {rank: {"extra": extra} for rank, extra in after.items()}, {})
    common = find_common_state(open_alone(tmp_path), Coverage((step,), 1, None, (1,)), before)
    return reconstruct_state(before, next(iter(after.values())), common)


def test_lost_rank_adopts_the_data_position_of_aligned_peers(tmp_path: Path) -> None:
    before = state(2, {"judge": {"best": 3.0}}, rank=1)
    before["feed"].pop("rank")
    found = resumed_state(tmp_path, before, {rank: state(9, {"judge": {"best": 2.0}}) for rank in (0, 2)})
    assert found["feed"] == {**feed(9), "pass_random": before["feed"]["pass_random"]}
    assert found["kept"] == {"judge": {"best": 2.0}}


def test_lost_rank_keeps_an_independent_data_position(tmp_path: Path) -> None:
    before = state(2, {"judge": {"best": 3.0}, "own": 10})
    after = {rank: state(9, {"judge": {"best": 2.0}, "own": rank}, shard=rank) for rank in (0, 2)}
    found = resumed_state(tmp_path, before, after)
    assert found["feed"] == before["feed"]
    assert found["kept"] == {"judge": {"best": 2.0}, "own": 10}
