"""`bench memory --fitting` measures each of its parts."""

import pytest

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model
from trainingkit_lab.bench.result import read


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_memory_fitting_benchmark_gives_one_check_and_two_rows_per_part(tmp_path):
    tiny_chat_model(tmp_path / "tiny", num_hidden_layers=6)
    words = ["bench", "memory", "--fitting", "streaming,least,ample", "--model", "tiny", "--json", "result.json"]
    ended = run_cli(words, cwd=tmp_path, deadline_s=540)
    assert (tmp_path / "result.json").exists(), ended.stderr
    result = read(tmp_path / "result.json")
    assert [check.name for check in result.checks] == ["streaming_cost", "least_memory_vs_trl", "fitting_cost"]
    assert len(result.rows) == 6 and "are streamed from" in result.notes[1]
