"""The control sums on which steps act while their lag changes."""

import pytest

from trainingkit.trainer.state.control import Control, ControlChannel

SYNCHRONOUS = 0


def take_sums(context, lags):
    """Return the sums that each step takes. Step n sends 10**n as its flags, so each digit counts one step."""
    channel = ControlChannel(context.group)
    taken = []
    for step, lag in enumerate(lags):
        flag = 10**step if context.rank else 0
        values = Control(suspect=flag, save=flag, weight=flag)
        if lag == SYNCHRONOUS:
            channel.start(values)
            taken.append(channel.take())
        else:
            taken.append(channel.take(lag))
            channel.start(values, lag=lag)
    return [*taken, channel.take()]


@pytest.mark.parametrize("lags", [(3, 3, 3, 3, 1, 1), (1, 1, 3, 3, 3, 3), (3, 3, 3, 3, 0, 0), (0, 3, 3, 3, 2, 0)])
def test_no_suspicion_is_lost_and_no_flag_is_repeated(pool, lags):
    taken, other = pool.run(take_sums, 2, lags)
    assert taken == other
    assert sum(control.suspect for control in taken) == 111_111
    saves = [control.save for control in taken if control.save]
    assert saves == sorted(set(saves)) and saves[-1] == 100_000


def test_a_growing_lag_repeats_no_measurement(pool):
    taken, _ = pool.run(take_sums, 2, (1, 1, 3, 3, 3, 3))
    assert [control.weight for control in taken] == [0, 1, 0, 0, 10, 100, 100_000]
