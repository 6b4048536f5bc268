"""Where a run under "auto" begins: on the fewest bytes that its limits allow, and nowhere where they allow none."""

from __future__ import annotations

from typing import Any

import pytest

from ranks import Context, Pool
from support.compressed_models import batch, loss_of, net, wrapped
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.levels import (
    LEVELS,
    PLAIN,
    RELEASED_MAX_RATIO,
    RELEASED_MIN_DENSITY,
    START_CODEC,
    initial_level,
    within_limits,
)
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.build import build_sync

INT8, BF16 = "all|int8(block=64)", "all|bf16"


@pytest.mark.parametrize(
    ("max_ratio", "codec"),
    [
        (1e9, START_CODEC),
        (RELEASED_MAX_RATIO, START_CODEC),
        (7.6, START_CODEC),
        (7.4, INT8),
        (4.0, INT8),
        (2.0, BF16),
        (1.5, PLAIN),
        (1.0, PLAIN),
    ],
)
def test_a_run_begins_on_the_fewest_bytes_within_its_limits(max_ratio: float, codec: str) -> None:
    for min_density in (RELEASED_MIN_DENSITY, 1.0):
        first = initial_level(max_ratio=max_ratio, min_density=min_density)
        assert first.codec == codec and within_limits(first, max_ratio=max_ratio, min_density=min_density)
        worse = LEVELS[LEVELS.index(first) + 1 : 4]
        assert not any(within_limits(level, max_ratio=max_ratio, min_density=min_density) for level in worse)


@pytest.mark.parametrize(("name", "value"), [("max_ratio", 0.5), ("min_density", 1.5)])
def test_limits_that_allow_nothing_are_refused(name: str, value: float) -> None:
    with pytest.raises(ConfigError) as caught:
        initial_level(**{"max_ratio": 10.0, "min_density": 0.05, name: value})
    text = str(caught.value)
    assert f"field:     sync.{name}" in text and f"found:     {value}" in text and "Leave" in text


def begins(context: Context, max_ratio: float) -> dict[str, Any]:
    model = net()
    sync: Any = build_sync(wrapped(model), "auto", auto=AutoSettings(max_ratio=max_ratio))
    loss_of(sync.module, batch(0, context.rank)).backward()
    sync.commit()
    policy = sync.policy
    found = {
        "first": policy.at(0).codec,
        "changes": [str(change.level) for change in policy.changes],
        "sent": sync.stats(),
    }
    sync.close()
    return found


def test_the_first_exchange_is_within_the_limits(pool: Pool) -> None:
    four = pool.run(begins, 2, 4.0)
    ten = pool.run(begins, 2, 10.0)
    assert four[0]["first"] == four[1]["first"] == INT8 and four[0]["changes"][0] == INT8
    assert ten[0]["first"] == START_CODEC
    assert four[0]["sent"]["sent_bytes"] > 1.5 * ten[0]["sent"]["sent_bytes"]
    assert four[0]["sent"]["fp32_bytes"] < 4.0 * four[0]["sent"]["sent_bytes"]


def refused(context: Context) -> str:
    try:
        build_sync(wrapped(net()), "auto", auto=AutoSettings(max_ratio=0.5))
    except ConfigError as error:
        return str(error)
    return ""


def test_the_door_refuses_them_on_all_ranks(pool: Pool) -> None:
    for text in pool.run(refused, 2):
        assert "These limits allow no compression level" in text
