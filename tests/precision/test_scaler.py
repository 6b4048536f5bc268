"""The loss scale tolerates an isolated overflow and recovers quickly from a wrong value."""

from __future__ import annotations

from trainingkit.precision.scaler import FP16_MAX, GROWTH_STEPS, INITIAL_SCALE, MIN_SCALE, RECOVERY_STEPS, LossScaler


def stable_scaler(scale: float = INITIAL_SCALE) -> LossScaler:
    """Return a `LossScaler` that has seen `RECOVERY_STEPS` steps without an overflow."""
    scaler = LossScaler(scale)
    for _ in range(RECOVERY_STEPS):
        scaler.record_finite_step()
    return scaler


def test_loss_scale_is_halved_only_on_the_second_overflow() -> None:
    scaler = stable_scaler()
    assert not scaler.record_overflow() and scaler.get_scale() == INITIAL_SCALE
    assert scaler.record_overflow() and scaler.get_scale() == INITIAL_SCALE / 2
    for _ in range(GROWTH_STEPS + 2 * RECOVERY_STEPS):
        scaler.record_finite_step()
    assert scaler.get_scale() >= INITIAL_SCALE


def test_overflow_at_the_initial_loss_scale_lowers_the_scale_to_fit_in_one_step() -> None:
    scaler = LossScaler(2.0**24)
    assert scaler.record_overflow(largest=2.0**10 * FP16_MAX)
    assert scaler.get_scale() == 2.0**12
    assert not scaler.record_overflow(largest=0.0) or scaler.get_scale() < 2.0**12


def test_repeated_overflows_reach_the_minimum_scale_quickly() -> None:
    scaler, steps = LossScaler(2.0**24), 0
    while not scaler.at_minimum:
        scaler.record_overflow()
        steps += 1
    assert steps <= 6 and scaler.get_scale() == MIN_SCALE
    assert not scaler.record_overflow()


def test_scaler_state_resumes_exactly() -> None:
    first = stable_scaler()
    first.record_overflow()
    second = LossScaler()
    second.load_state_dict(first.state_dict())
    for scaler in (first, second):
        scaler.record_overflow(largest=1e6)
        for _ in range(3 * RECOVERY_STEPS):
            scaler.record_finite_step()
    assert first.state_dict() == second.state_dict()
