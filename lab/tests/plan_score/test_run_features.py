"""Notes on measured runs are read with their negations, and a column overrides them."""

import pytest

from trainingkit.planner.cluster import gpu_named
from trainingkit_lab.plan_score.rows import Row
from trainingkit_lab.plan_score.software import software_profiles


def is_fused(**cells: str) -> bool:
    """Return whether the planner assumes fused kernels for a run with these CSV cells."""
    return software_profiles(Row({"zero_or_fsdp": "zero2", **cells}), gpu_named("h100"))[0][0].fused


@pytest.mark.parametrize("note", ["no torch.compile", "Without compile", "uncompiled", "compile=False", "compile off"])
def test_note_that_negates_compilation_is_read_as_eager(note: str) -> None:
    assert not is_fused(notes=note)
    assert is_fused(notes=note, compile="yes")


@pytest.mark.parametrize("note", ["torch.compile + Float8", "no offload, compiled", "compiled, not eager"])
def test_unrelated_negations_in_notes_are_ignored(note: str) -> None:
    assert is_fused(notes=note)
    assert not is_fused(notes=note, compile="no")
