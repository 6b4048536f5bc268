"""`bench auto`: its arithmetic and its refusals. The contract test runs it."""

import pytest

from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.suite.auto import BENCHMARK, AutoSettings, LinkRuns, Measurements, summarize
from trainingkit_lab.bench.throughput import RunTimes
from trainingkit_lab.bench.workers import TimeLimit

WORK = {"model": "m", "case": "lora", "data": "d", "steps": 4, "samples_per_step": 16, "tokens": 1}


def make_run_times(scale, steps=(2, 3, 4)):
    step_s = {str(step): scale * step for step in steps}
    return [RunTimes(began_s=0, step_s=step_s, last_exchange_s=0, losses=[], codec="", reason="")] * 2


def test_auto_codec_is_compared_with_the_fastest_fixed_codec_on_the_same_steps():
    links = {
        "10mbit": {
            "auto": make_run_times(1.0, steps=(3, 4)),
            "none": make_run_times(2.0),
            "all|int4": make_run_times(0.9),
        },
        "unshaped": {"auto": make_run_times(1.0), "none": make_run_times(0.99)},
        "2.5mbit": {"auto": make_run_times(1.0, steps=()), "none": make_run_times(9.0)},
    }
    measured = Measurements(
        WORK, {link: LinkRuns(command="c", runs=each) for link, each in links.items()}, TimeLimit(None)
    )
    result = summarize(AutoSettings(), measured)
    assert {check.name: (check.value, check.holds) for check in result.checks} == {
        "vs_best_hand_picked@10mbit": (pytest.approx(0.9), False),
        "vs_plain@unshaped": (pytest.approx(0.99), True),
    }
    assert result.notes[-1].startswith("Not measured: vs_best_hand_picked@2.5mbit.")


@pytest.mark.parametrize("options", [{"codec": ["every(4)|all|int4"]}, {"codec": ["all|int5x"]}, {"links": "fast"}])
def test_wrong_options_are_refused_before_any_run(options):
    with pytest.raises(ConfigError):
        BENCHMARK.run(AutoSettings.from_options(options))
