"""A script that uses `compress` with `fully_shard` matches training in one process."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from parallel.mesh_runs import max_error
from parallel.one_process import alone
from parallel.sharded_scripts import refusal, stream, train
from ranks import Pool


@pytest.mark.long_variants
@pytest.mark.parametrize(("codec", "micro_batches", "bound"), [("none", 2, 1e-5), ("all|bf16", 1, 2e-2)])
def test_sharded_script_matches_one_process(pool: Pool, codec: str, micro_batches: int, bound: float) -> None:
    for found, facts in pool.run(train, 4, codec, micro_batches):
        assert max_error(alone("one element", 4, micro_batches)[0], found) < bound
        assert facts["fp32_bytes"] > 0


def test_sharded_local_steps_match_one_process(pool: Pool) -> None:
    """One step of SGD between rounds is the same as exchanged gradients."""
    for found, facts in pool.run(train, 4, "every(1)|none", 1):
        assert max_error(alone("one element", 4, 1)[0], found) < 1e-5
        assert facts["rounds"] == facts["steps"]


@pytest.mark.long
def test_sharded_streaming_matches_unsharded_streaming(pool: Pool, tmp_path: Path) -> None:
    """With one fragment, sharding does not change when an element is merged. AdamW needs the corrected rate."""
    codec = "stream(1, tau=1)|none"
    whole = pool.run(stream, 2, codec, 0, tmp_path, {})[0]
    for found in pool.run(stream, 4, codec, 2, tmp_path, {}):
        torch.testing.assert_close(found["saved"], whole["saved"])
        torch.testing.assert_close(found["weights"], whole["weights"])


@pytest.mark.long
@pytest.mark.parametrize("codec", ["auto", "stream(4, tau=2, keep=0.5)|topk(0.125)|int2"])
def test_sharded_script_streams_and_resumes_exactly(pool: Pool, tmp_path: Path, codec: str) -> None:
    expected = pool.run(stream, 4, codec, 2, tmp_path, {})[0]
    for found in pool.run(stream, 4, codec, 2, tmp_path, {"resumes_at": 21}):
        assert found["local_steps"]
        assert torch.equal(found["saved"], expected["saved"])
        assert torch.equal(found["weights"], expected["weights"])
        assert all("times the learning rate" in text for text in found["warnings"])


@pytest.mark.long
def test_finding_of_one_shard_ends_streaming_on_all_ranks(pool: Pool, tmp_path: Path) -> None:
    results = pool.run(stream, 4, "auto", 2, tmp_path, {"ends_at": 15})
    assert "pulling the weights apart" in " ".join(results[0]["warnings"])
    for found in results:
        assert not found["local_steps"]
        assert torch.equal(found["weights"], results[0]["weights"])
        assert torch.equal(found["moments"], results[0]["moments"])


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("native", 'fully_shard(module, mesh=mesh["shard"])'),
        ("one copy", "With one replica there is nothing to compress."),
    ],
)
def test_unsupported_sharded_setups_are_refused(pool: Pool, how: str, expected: str) -> None:
    assert all(expected in text for text in pool.run(refusal, 2, how))
