"""The output and exit codes of `trainingkit netlab`."""

from __future__ import annotations

import pytest

from trainingkit.core.errors import ConfigError
from trainingkit_lab.cli.netlab import netlab

pytestmark = pytest.mark.usefixtures("can_lab")


def test_command_runs_on_every_host_with_prefixed_output(capfd: pytest.CaptureFixture[str]):
    assert netlab("sh", "-c", "echo rank $RANK of $WORLD_SIZE; echo hm >&2", hosts=3) == 0
    out, err = capfd.readouterr()
    assert sorted(out.splitlines()) == [f"h{rank} | rank {rank} of 3" for rank in range(3)]
    assert sorted(err.splitlines()) == [f"h{rank} | hm" for rank in range(3)]


def test_netlab_returns_the_exit_code_of_the_first_failed_rank(capfd: pytest.CaptureFixture[str]):
    assert netlab("sh", "-c", "test $RANK = 1 && exit 7; sleep 60", hosts=2) == 7
    assert "error: rank 1 on h1 failed first: it ended with exit code 7." in capfd.readouterr().err
    assert netlab("sh", "-c", "test $RANK = 0 && kill -9 $$; sleep 60", hosts=2) == 137
    assert "it was ended by signal 9" in capfd.readouterr().err


@pytest.mark.parametrize("min_mbit", [0, pytest.param(25, marks=[pytest.mark.slow, pytest.mark.alone])])
def test_netlab_without_a_command_prints_link_measurements(capfd: pytest.CaptureFixture[str], min_mbit: int):
    assert netlab(links="50mbit,unshaped", delay="5ms") == 0
    out = capfd.readouterr().out
    assert "Mbit/s of TCP payload" in out
    assert "Round trip, ms" in out
    rates = [float(word) for line in out.splitlines() if "h0" in line for word in line.split() if word[0].isdigit()]
    assert rates[0] > 0 and min_mbit <= rates[0] <= 51  # the lower bound holds only on an idle machine
    assert rates[1] >= 10


def test_unreachable_link_rate_prints_a_note(capfd: pytest.CaptureFixture[str]):
    assert netlab("true", link="10gbit", delay="1ms") == 0
    assert "Note: Link h0 is set to 10 Gbit/s" in capfd.readouterr().err


def test_invalid_options_are_refused_before_launch():
    with pytest.raises(ConfigError, match="not a valid quantity") as caught:
        netlab(delay="soon")
    assert caught.value.field == "--delay"
