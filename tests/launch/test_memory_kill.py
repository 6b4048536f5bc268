"""The message for a worker killed by the OOM killer says what used the memory. Other kills are unaffected."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from trainingkit.cluster.machine import OomKills
from trainingkit.config.recipe import load_recipe
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.workers import supervisor
from trainingkit.trainer.worker_memory import PROCESS_BYTES

DIED = Verdict(1, "failed", "Rank 1 died: killed by SIGKILL.", 1)


def test_only_oom_kills_get_a_memory_explanation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = load_recipe("default")
    monkeypatch.setattr(supervisor, "available_memory", lambda: 10**9 * recipe.workers)
    monkeypatch.setattr(supervisor, "memory_kills", lambda: OomKills(3, own=True))
    kills = supervisor.MemoryKills(recipe, RunFolder(tmp_path))
    crashed = {1: "killed by SIGKILL"}
    assert kills.explain_verdict(DIED, crashed) == DIED
    monkeypatch.setattr(supervisor, "memory_kills", lambda: OomKills(4, own=True))
    assert kills.explain_verdict(DIED, {1: "exit code 3"}) == DIED
    told = kills.explain_verdict(DIED, crashed)
    assert told.advised and told.exit_code == 1
    assert "ran out of memory" in told.message and "parameters 19.8 MB" in told.message and "--set " in told.message
    (budget,) = re.findall(r"memory.budget=(\d+)MB", told.message)
    assert PROCESS_BYTES < int(budget) * 10**6 < 10**9, "of the whole process"
    monkeypatch.setattr(supervisor, "memory_kills", lambda: OomKills(4, own=False))
    told = kills.explain_verdict(DIED, crashed)
    assert told.message.startswith(f"{DIED.message} It probably ran out of memory"), "it may have been another process"
