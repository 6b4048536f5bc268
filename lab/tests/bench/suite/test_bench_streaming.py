"""`bench streaming` trains under `launch`, converts metrics into steps, and resumes its result."""

import pytest
import torch

from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.suite.streaming import BENCHMARK, StreamingSettings, default_level, interpolate_worth
from trainingkit_lab.bench.suite.streaming.runs import find_last_local_step


@pytest.mark.parametrize("steps", [600, 900, 1100])
def test_worth_inverts_a_power_law(steps):
    metric, ddp, short_ddp = (7 * count**-0.2 for count in (steps, 1000, 750))
    assert interpolate_worth(metric, ddp, short_ddp) == pytest.approx(steps / 1000)
    assert interpolate_worth(metric, short_ddp, ddp) is None


@pytest.mark.parametrize(
    "options",
    [{"tasks": "chat"}, {"model": "gpt2"}, {"method": ["strem(4)"]}, {"tasks": "x"}, {"tasks": "classes", "hosts": 3}],
)
def test_invalid_options_are_refused(options):
    with pytest.raises(ConfigError):
        StreamingSettings.from_options(options)


@pytest.mark.parametrize(("norms", "step"), [([1, 1, 1, 1], None), ([1, 2, 1, 2], None), ([1, 2, 2, 1], 3)])
def test_streaming_has_ended_if_gradients_agree_again(norms, step):
    assert find_last_local_step(torch.ones(4), torch.tensor(norms)) == step


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        (2, "stream(4, keep=0.5)|topk(density=0.125,"),
        (4, "stream(4, tau=3, keep=0.5, reply=0.125)|topk(density=0.03125,"),
        (8, "stream(4, tau=3, keep=0.5, reply=0.125, scale_mean=true)|topk(density=0.03125,"),
    ],
)
def test_default_level_depends_on_the_number_of_hosts(hosts, expected):
    assert default_level("chat", hosts).startswith(expected)


@pytest.mark.slow
def test_three_hosts_are_compared_with_ddp_on_three():
    (row,) = BENCHMARK.run(StreamingSettings(tasks=("field",), seeds=1, hosts=3)).rows
    assert row["hosts"] == 3 and "reply=" in row["method"]
    assert row["ddp"] != row["metric"] < 5


@pytest.mark.long
def test_streaming_is_compared_with_stored_ddp_runs(tmp_path, monkeypatch):
    options = {"json_": tmp_path / "result.json", "tasks": ("field",), "seeds": 1}
    with monkeypatch.context() as patch:  # Measurements of the same minute would share one origin.
        patch.setattr("trainingkit_lab.bench.result.utc_now", lambda: "2020-01-01 00:00 UTC")
        baseline = BENCHMARK.run(StreamingSettings(**options, method=["ddp"]))
    result = BENCHMARK.run(StreamingSettings(**options))
    assert result.origins[:-1] == baseline.origins
    (row,) = result.rows
    assert row["ddp"] != row["metric"] < row["short_ddp"] < 5
    assert [check.value for check in result.checks] == [row["worth"], row["worth"], 0]
