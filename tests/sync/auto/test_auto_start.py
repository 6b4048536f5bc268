"""The first level of "auto": plain DDP on one host, and on a slow link a level within the limits."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest

from ranks import Context, Pool
from support.compressed_models import batch, loss_of, net, wrapped
from support.slow_link import pretend_link
from trainingkit.codec import parse
from trainingkit.core.errors import ConfigError
from trainingkit.sync import build
from trainingkit.sync.auto.levels import (
    LEVELS,
    PLAIN,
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
        (10.0, START_CODEC),
        (7.6, START_CODEC),
        (7.4, INT8),
        (4.0, INT8),
        (2.0, BF16),
        (1.5, PLAIN),
        (1.0, PLAIN),
    ],
)
def test_planner_assumes_the_strongest_level_within_the_limits(max_ratio: float, codec: str) -> None:
    for min_density in (0.05, 1.0):
        first = initial_level(max_ratio=max_ratio, min_density=min_density)
        assert first.codec == codec and within_limits(first, max_ratio=max_ratio, min_density=min_density)
        worse = LEVELS[LEVELS.index(first) + 1 : 4]
        assert not any(within_limits(level, max_ratio=max_ratio, min_density=min_density) for level in worse)


@pytest.mark.parametrize(("name", "value"), [("max_ratio", 0.5), ("min_density", 1.5)])
def test_unsatisfiable_compression_limits_are_refused(name: str, value: float) -> None:
    with pytest.raises(ConfigError) as caught:
        initial_level(**{"max_ratio": 10.0, "min_density": 0.05, name: value})
    text = str(caught.value)
    assert f"field:     sync.{name}" in text and f"found:     {value}" in text and "Leave" in text


def run_first_step(context: Context, max_ratio: float, rate: float | None) -> tuple[str, set[str], float]:
    """Return the first level, the codecs that were compiled, and the first step's compression ratio."""
    compiled: set[str] = set()
    with pytest.MonkeyPatch.context() as patch, pretend_link(context, rate) if rate else contextlib.nullcontext():
        patch.setattr(
            build, "compile_on_one_rank", lambda codecs, *_, **__: compiled.update(str(c.spec) for c in codecs)
        )
        sync: Any = build_sync(wrapped(net()), "auto", auto=AutoSettings(max_ratio=max_ratio))
        loss_of(sync.module, batch(0, context.rank)).backward()
        sync.commit()
        stats = sync.stats()
        sync.close()
    return sync.policy.at(0).codec, compiled, stats["fp32_bytes"] / stats["sent_bytes"]


@pytest.mark.parametrize(
    ("max_ratio", "rate", "codec"), [(4.0, 1e3, INT8), (8.0, 1e3, START_CODEC), (8.0, 1e9, PLAIN), (8.0, None, PLAIN)]
)
def test_initial_codec_respects_limits_and_unused_codecs_are_not_compiled(
    pool: Pool, max_ratio: float, rate: float | None, codec: str
) -> None:
    for first, compiled, ratio in pool.run(run_first_step, 2, max_ratio, rate):
        assert first == codec
        assert compiled == (set() if codec == PLAIN else {str(parse(codec)), str(parse(BF16))})
        assert ratio == pytest.approx(1.0) if codec == PLAIN else 2.0 < ratio < max_ratio


def invalid_limit_error(context: Context) -> str:
    try:
        build_sync(wrapped(net()), "auto", auto=AutoSettings(max_ratio=0.5))
    except ConfigError as error:
        return str(error)
    return ""


def test_compress_refuses_impossible_limits_on_all_ranks(pool: Pool) -> None:
    for text in pool.run(invalid_limit_error, 2):
        assert "These limits allow no compression level" in text
