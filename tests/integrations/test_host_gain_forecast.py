"""The predicted gain of a second host for GRPO, against a model of decoding with a known latency."""

import re

import pytest

from trainingkit.compat.trainer import has_media
from trainingkit.integrations.unchanged.rollouts import RoundTimes, describe_host_gain

FORWARD_S = 0.1


def time_round(completions, hosts, latency_s, score_s, iterations):
    """Return one host's times. Backward takes twice as long as forward, and every host scores all completions."""
    forward_s = completions / hosts * FORWARD_S
    return RoundTimes(latency_s + forward_s, completions * score_s, iterations * 3 * forward_s)


def true_gain(completions, *costs):
    return sum(time_round(completions, 1, *costs)) / sum(time_round(completions, 2, *costs))


@pytest.mark.parametrize(("score_s", "iterations"), [(0.0, 1), (0.02, 1), (0.02, 3), (0.5, 1)])
@pytest.mark.parametrize("latency_s", [0.0, 0.5, 5.0, 60.0])
def test_forecast_matches_two_hosts_and_its_advice_reaches_the_promised_gain(latency_s, score_s, iterations):
    costs = latency_s, score_s, iterations
    text = describe_host_gain(time_round(16, 1, *costs), 16, iterations)
    gain = true_gain(16, *costs)
    assert f"about {gain:.1f} times" in text
    is_reachable = true_gain(10**9, *costs) > 1.7
    assert ("Scoring limits" in text) == (not is_reachable)
    advice = re.search(r"generation_batch_size=(\d+) instead of 16", text)
    assert (advice is not None) == (gain < 1.65 and is_reachable)
    if advice:
        completions = int(advice[1])
        assert completions % 16 == 0
        assert true_gain(completions, *costs) >= 1.7 > true_gain(completions - 16, *costs)


def test_text_prompts_are_divided_whichever_arguments_trl_passes():
    num_generations = 4
    assert not has_media(None, [num_generations])
    assert not has_media(None, [{}, num_generations])
    assert has_media([["an image"]], [num_generations])
    assert has_media(None, [{"pixel_values": [0.0]}, num_generations])
