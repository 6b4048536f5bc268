"""`bench streaming` trains under `launch`, converts metrics into steps, and resumes its result."""

import pytest
import torch

from trainingkit.bench.suite.streaming import BENCHMARK, StreamingSettings, interpolate_worth
from trainingkit.bench.suite.streaming.runs import find_last_local_step
from trainingkit.core.errors import ConfigError


@pytest.mark.parametrize("steps", [600, 900, 1100])
def test_worth_inverts_a_power_law(steps):
    metric, ddp, short_ddp = (7 * count**-0.2 for count in (steps, 1000, 750))
    assert interpolate_worth(metric, ddp, short_ddp) == pytest.approx(steps / 1000)
    assert interpolate_worth(metric, short_ddp, ddp) is None


@pytest.mark.parametrize("options", [{"tasks": "chat"}, {"model": "gpt2"}, {"method": ["strem(4)"]}, {"tasks": "x"}])
def test_invalid_options_are_refused(options):
    with pytest.raises(ConfigError):
        StreamingSettings.from_options(options)


@pytest.mark.parametrize(("norms", "step"), [([1, 1, 1, 1], None), ([1, 2, 1, 2], None), ([1, 2, 2, 1], 3)])
def test_streaming_has_ended_if_gradients_agree_again(norms, step):
    assert find_last_local_step(torch.ones(4), torch.tensor(norms)) == step


@pytest.mark.long
def test_streaming_is_compared_with_stored_ddp_runs(tmp_path):
    options = {"json_": tmp_path / "result.json", "tasks": ("field",), "seeds": 1}
    baseline = BENCHMARK.run(StreamingSettings(**options, method=["ddp"]))
    result = BENCHMARK.run(StreamingSettings(**options))
    assert result.origins[:-1] == baseline.origins
    (row,) = result.rows
    assert row["ddp"] != row["metric"] < row["short_ddp"] < 5
    assert [check.value for check in result.checks] == [row["worth"], row["worth"], 0]
