"""Compression of activations between pipeline stages."""

from __future__ import annotations

import contextlib
import io
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from parallel.mesh_runs import write_recipe
from parallel.one_process import find_loss, worst_difference
from parallel.tiny_models import MODELS, batch
from ranks import Context, Pool
from support.slow_link import pretend_stage_link
from trainingkit.codec import Codec
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.parallel import Degrees
from trainingkit.parallel.boundary import MessageFormat, decode, encode
from trainingkit.parallel.mesh import Mesh
from trainingkit.trainer.setup.planning import observe_run
from trainingkit.trainer.trainer import Trainer
from trainingkit_lab.parallelize import parallelize

KINDS = {"bf16": 2.0**-8, "int8": 2.0**-7, "int4": 2.0**-3}
"""The largest error of a value, as a share of the largest one of its block."""


@pytest.mark.parametrize("kind", KINDS)
def test_compressed_activations_have_the_expected_size_and_bounded_error(kind: str) -> None:
    codec = Codec(f"all|{kind}")
    hidden = torch.randn(3, 5, 64).to(torch.bfloat16)
    out = torch.empty_like(hidden).requires_grad_()
    message = encode(codec, hidden)
    decode(codec, message, out)
    assert message.numel() == codec.message_bytes(hidden.numel()) + 1
    assert float((out - hidden).detach().abs().max() / hidden.abs().max()) < KINDS[kind]


def test_non_finite_activation_propagates_as_nan() -> None:
    codec, hidden = Codec("all|int4"), torch.zeros(64)
    hidden[3] = float("inf")
    out = torch.zeros(64)
    decode(codec, encode(codec, hidden), out)
    assert bool(out.isnan().all())


@pytest.mark.parametrize(("kind", "schedule"), [("bf16", "1f1b"), ("int8", "interleaved")])
def test_training_with_compressed_activations_stays_close_to_one_process(pool: Pool, kind: str, schedule: str) -> None:
    options = {"schedule": schedule, "micro_batches": 4, "boundary": kind}
    found = max(pool.run(worst_difference, 2, "plain", {"pipeline": 2}, options))
    assert 0 < found < KINDS[kind]


def encode_and_decode_int4(values: torch.Tensor, *, rotated: bool = True) -> torch.Tensor:
    form, out = MessageFormat(Codec("all|int4"), rotated), torch.empty_like(values)
    form.decode(form.buffer(out, out.device).copy_(form.encode(values)), out)
    return out


@pytest.mark.parametrize("chat_tokens", [256, 16])
def test_rotated_int4_preserves_small_values_beside_outlier_channels_and_tokens(chat_tokens: int) -> None:
    hidden, ordinary = torch.randn(256, 128), torch.arange(256) % chat_tokens > 0
    hidden[:, ::64] += 40
    hidden[~ordinary, 64] = 25_000
    errors = [(encode_and_decode_int4(hidden, rotated=each) - hidden)[ordinary, 1:64].std() for each in (True, False)]
    assert errors[0] < 0.2 and errors[1] > 0.8


@pytest.mark.parametrize("shape", [(1, 1, 64), (3, 7, 5), (130, 100), (9,)])
@pytest.mark.parametrize("scale", [0.0, 1e-12, 1e6])
def test_rotated_int4_handles_any_shape_and_scale_and_propagates_nan(shape: tuple[int, ...], scale: float) -> None:
    values = torch.randn(shape) * scale
    assert (encode_and_decode_int4(values) - values).norm() <= 0.15 * values.norm()
    values.view(-1)[3] = torch.inf
    assert not encode_and_decode_int4(values).isfinite().all()


def test_integers_are_not_quantized() -> None:
    assert torch.equal(encode_and_decode_int4(torch.arange(1000)), torch.arange(1000))


def passes_with_a_late_last_stage(context: Context) -> str:
    """Delay the last stage until the first begins its third micro-batch. Return this rank's order of passes."""
    rows, order = batch("plain", 8), []
    options = {"loss": find_loss, "weigh": len, "sample": rows, "micro_batches": 4, "boundary": "int8"}
    with mock.patch.object(Mesh, "spans_hosts", return_value=True):
        pipeline = parallelize(MODELS["plain"](), Mesh(Degrees(pipeline=2), "cpu"), **options).module

    def record_phase_and_wait(phase: str, name: str) -> contextlib.nullcontext:
        order.append(phase[0])
        if name in ("forward 3 in stage 0", "forward 1 in stage 1"):
            dist.barrier(context.group)
        return contextlib.nullcontext()

    pipeline.timer = record_phase_and_wait
    pipeline(**rows).backward()
    return "".join(order)


def test_pipeline_stage_runs_extra_forward_passes_while_the_next_stage_is_delayed(pool: Pool) -> None:
    assert pool.run(passes_with_a_late_last_stage, 2) == ["fffbfbbb", "fbfbfbfb"]


def train_stages(context: Context, recipe: Path, is_slow: bool, *settings: str) -> tuple[str, StepRecord]:
    """Train two pipeline stages over a mocked link, and return the stdout and the last step record."""
    layout = ("workers=2", "parallel.pipeline=2", "batch.size=8", "run.tune=false", "balance=off")
    with pretend_stage_link(context, is_slow=is_slow), contextlib.redirect_stdout(io.StringIO()) as screen:
        run = Trainer(recipe, [*layout, f"run.folder={recipe.parent / 'run'}", *settings]).fit().run
    steps = [each for each in read_records(run.metrics(context.rank))[0] if isinstance(each, StepRecord)]
    return screen.getvalue(), steps[-1]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("is_slow", "settings", "note", "bytes_per_value"),
    [
        (True, (), "send activations in int8, because", 1),
        (False, (), "send activations uncompressed, because", 4),
        (True, ("parallel.boundary=int4",), "'int4-rotated' is far more accurate", 0.5),
    ],
)
def test_the_stage_codec_is_announced_counted_and_kept_on_resume(
    pool: Pool, tmp_path: Path, is_slow: bool, settings: tuple[str, ...], note: str, bytes_per_value: float
) -> None:
    recipe = write_recipe(tmp_path, steps=2)
    started = pool.run(train_stages, 2, recipe, is_slow, *settings)
    assert note in started[0][0] and " idle " in started[0][0] and "sent 0 B" not in started[0][0]
    resumed = pool.run(train_stages, 2, recipe, not is_slow, "run.steps=3")
    assert resumed[0][1].step == 3
    for _, step in started + resumed:
        assert step.wire_bytes == pytest.approx(8 * 16 * 16 * bytes_per_value, rel=0.2) and step.phases["stall"] > 0


@pytest.mark.long
@pytest.mark.parametrize(("is_slow", "bytes_per_value"), [(True, 1), (False, 4)])
def test_calibration_uses_the_stage_codec_that_auto_chose(pool: Pool, tmp_path: Path, is_slow, bytes_per_value) -> None:
    pool.run(train_stages, 2, write_recipe(tmp_path, steps=8), is_slow)
    settings = observe_run(RunFolder(tmp_path / "run")).job.trainer
    assert settings.boundary_bytes == pytest.approx(bytes_per_value, rel=0.1) and not settings.auto_boundary
