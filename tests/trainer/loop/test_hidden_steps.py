"""The hidden exchange in the trainer's loop follows its update rule, through snapshots and changes of the codec."""

from __future__ import annotations

import dataclasses
import math
import os
import signal
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

import trainingkit
from ranks import Context, Pool
from support import hidden_runs as runs
from support.gpu_sync_runs import device_of
from support.hidden_runs import CLIP, STEPS, TOPK, distance, flat_weights, follow_rule
from support.latest_steps import latest_steps
from support.small_runs import config, events, open_alone, open_rank
from trainingkit.core.errors import StepError
from trainingkit.core.records import read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.sync.auto.levels import Level, LevelChange, write_change
from trainingkit.sync.build import can_hide
from trainingkit.sync.contract import UNFINISHED, UNSENT
from trainingkit.sync.footprint import SyncedParameters, sync_footprint
from trainingkit.sync.gradients.step_ddp import StepDDP
from trainingkit.sync.modes.hidden import HiddenMode, has_room_to_hide, has_stateful_buffers
from trainingkit.sync.script import loop_checks
from trainingkit.sync.section import SyncSection
from trainingkit.sync.state import SyncState
from trainingkit.trainer.checkpoint.backlog import tensor_bytes
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.membership.lost_hub import save_alone
from trainingkit.trainer.membership.replica import LoopProgress, Replica

INT4 = "all|int4(block=64)"
OPTIMIZERS = runs.OPTIMIZERS | {
    "8bit": lambda parameters: trainingkit.small_states(runs.OPTIMIZERS["adamw"](parameters)),
    "muon": lambda parameters: torch.optim.Muon(parameters, lr=0.02),
}


def train(context: Context, folder: Path, options: dict[str, Any]) -> dict[str, Any]:
    """Train, and return the final weights and those that evaluations saw."""
    device = device_of(context, options.get("device", "cpu"))
    model = runs.make_model().to(device, options.get("dtype", torch.float32))
    optimizer = OPTIMIZERS[options.get("optimizer", "adamw")](model.parameters())
    rate = torch.optim.lr_scheduler.LambdaLR(optimizer, runs.lr_factor)
    sync = {"codec": options["codec"], "warmup_steps": 0, "embeddings": True, "bucket_mb": 0.01}
    settings = {"run": {"steps": STEPS}, "step": {"clip_norm": CLIP}, "balance": "off"} | options.get("settings", {})
    session = dataclasses.replace(open_rank(context, folder), device=device)
    evaluated = {}

    def record_weights(model: Any, batch: Any) -> torch.Tensor:
        evaluated[kit.step_number] = flat_weights(model)
        return runs.loss_fn(model, batch)

    with Kit(session, model, optimizer, config(sync=sync | options.get("sync", {}), **settings), rate=rate) as kit:
        for batch in kit.batches([runs.make_batch(step, kit.rank, options.get("nans", ())) for step in range(STEPS)]):
            if kit.step_number + 1 == options.get("stop_in") and kit.rank == 0:
                os.kill(os.getpid(), signal.SIGTERM)
            kit.step(runs.loss_fn, batch)
            if kit.step_number in options.get("evaluate", ()):
                kit.evaluate([runs.make_batch(0, 0)], record_weights)
    return {"weights": flat_weights(model), "evaluated": evaluated, "step": kit.step_number}


def run(pool: Pool, ranks: int, folder: Path, **options: Any) -> dict[str, Any]:
    """Train on all ranks, check that their weights are equal, and return rank 0's result."""
    results = pool.run(train, ranks, folder, options, deadline_s=180)
    assert all(torch.equal(each["weights"], results[0]["weights"]) for each in results)
    return results[0]


@pytest.mark.parametrize(
    ("optimizer", "ranks", "codec", "tolerance"), [("adamw", 3, "none", 1e-4), ("sgd", 2, TOPK, 3e-3)]
)
def test_overlapped_exchange_matches_the_reference_update_on_several_ranks(
    pool, tmp_path, optimizer, ranks, codec, tolerance
):
    result = run(pool, ranks, tmp_path, codec=f"hidden|{codec}", optimizer=optimizer, evaluate=(1, 4))
    expected = follow_rule(optimizer, ranks, sparse=codec == TOPK)
    assert distance(result["weights"], expected[-1]) < tolerance
    assert all(distance(result["evaluated"][step], expected[step - 1]) < tolerance for step in (1, 4))
    synchronous = follow_rule(optimizer, ranks, sparse=codec == TOPK, hides=lambda step: False)
    assert distance(result["weights"], synchronous[-1]) > 5 * tolerance


def test_each_step_records_the_bytes_of_its_own_exchange(pool, tmp_path):
    for name, codec in {"hidden": f"hidden|{INT4}", "synchronous": INT4}.items():
        run(pool, 2, tmp_path / name, codec=codec)
    hidden, synchronous = (
        [record.wire_bytes for record in latest_steps(read_records(RunFolder(tmp_path / name).metrics(0))[0])]
        for name in ("hidden", "synchronous")
    )
    assert hidden == synchronous and len(hidden) == STEPS and all(hidden)


def test_single_rank_matches_plain_training(pool, tmp_path):
    hidden, plain = (run(pool, 1, tmp_path / name, codec=name) for name in ("hidden", "none"))
    assert torch.equal(hidden["weights"], plain["weights"])


def test_a_rank_with_a_nan_gradient_skips_the_step(pool, tmp_path):
    nans = {(0, 1), (2, 0), (4, 0), (4, 1)}
    result = run(pool, 2, tmp_path, codec="hidden|none", nans=nans)
    assert distance(result["weights"], follow_rule("adamw", 2, nans=nans)[-1]) < 1e-4
    assert [step for step, event, _ in events(tmp_path, 1) if event == "abort"] == [1, 5]


CASES = {
    "int4": (2, {"codec": f"hidden|{INT4}", "nans": {(3, 1)}}),
    "low rank, Muon": (3, {"codec": "hidden|lowrank(8)|int4", "optimizer": "muon"}),
    "normalized, 8-bit states": (3, {"codec": f"hidden|{INT4}+normalise", "optimizer": "8bit"}),
    "within a period": (2, {"codec": "hidden(3)", "nans": {(3, 1)}}),
    "half of a period": (2, {"codec": "hidden(3, lookahead=half)"}),
    "corrected, Muon": (2, {"codec": "hidden(lookahead=corrected)", "optimizer": "muon"}),
    "islands": (4, {"codec": f"hidden|{INT4}", "sync": {"islands": [[0, 1], [2, 3]]}}),
    "bf16 weights": (2, {"codec": "hidden", "dtype": torch.bfloat16, "settings": {"precision": {"weights": "bf16"}}}),
    "adaptive clipping": (2, {"codec": "hidden", "settings": {"step": {"clip": "adaptive", "accumulate": 2}}}),
}


@pytest.mark.long_variants
@pytest.mark.parametrize("case", CASES)
def test_snapshots_and_resume_are_bitwise_exact(pool, tmp_path, case):
    ranks, options = CASES[case]
    straight = run(pool, ranks, tmp_path / "straight", **options)
    assert not torch.equal(straight["weights"], flat_weights(runs.make_model()))
    saving = options | {"settings": options.get("settings", {}) | {"snapshot": {"every": 1}}}
    assert run(pool, ranks, tmp_path / "resumed", **saving, stop_in=3)["step"] == 4
    assert torch.equal(run(pool, ranks, tmp_path / "resumed", **options)["weights"], straight["weights"])


@pytest.mark.parametrize(("ranks", "codec"), [(2, "none"), (1, "hidden")])
def test_resume_with_another_codec_or_world_size_keeps_the_pending_update(pool, tmp_path, ranks, codec):
    run(pool, 2, tmp_path, codec="hidden|none", settings={"run": {"steps": 4}})
    resumed = run(pool, ranks, tmp_path, codec=codec, settings={"run": {"steps": 4}})
    assert distance(resumed["weights"], follow_rule("adamw", 2)[3]) < 1e-4
    final = run(pool, ranks, tmp_path, codec=codec)
    assert final["step"] == STEPS
    if ranks == 2:
        assert distance(final["weights"], follow_rule("adamw", 2, hides=lambda step: step < 4)[-1]) < 1e-4


def replay(path: Path, levels: dict[int, Level]) -> dict[str, Any]:
    """Write a schedule of compression levels by step, and return the options that replay it."""
    for step, level in levels.items():
        write_change(path, LevelChange(step, level, "a test"))
    return {"codec": "auto", "sync": {"replay": str(path), "warmup_steps": None}}


def test_toggling_exchange_overlap_matches_the_reference_update(pool, tmp_path):
    hidden, plain = Level("all|fp32", hidden=True), Level("none")
    options = replay(tmp_path / "decisions.jsonl", {0: plain, 1: hidden, 4: plain, 5: hidden})
    result = run(pool, 2, tmp_path / "run", **options, settings={"journal": {"steps": "squeezed"}})
    assert distance(result["weights"], follow_rule("adamw", 2, hides=lambda step: step not in (0, 4))[-1]) < 1e-4


@pytest.mark.long
def test_the_codec_changes_while_an_exchange_is_in_flight(pool, tmp_path):
    low_rank = Level("lowrank(rank=8)|int4(block=64)", hidden=True)
    levels = {0: Level(INT4, hidden=True), 2: low_rank, 3: Level(INT4, every=2), 5: low_rank}
    options = replay(tmp_path / "decisions.jsonl", levels)
    straight = run(pool, 3, tmp_path / "straight", **options)
    saving = run(pool, 3, tmp_path / "saving", **options, settings={"snapshot": {"every": 1}})
    assert torch.equal(straight["weights"], saving["weights"])
    assert distance(straight["weights"], follow_rule("adamw", 3)[-1]) < 1.0


@pytest.mark.gpu(2)
@pytest.mark.parametrize("residuals", ["device", "host"])
def test_overlapped_exchange_matches_the_reference_update_on_gpus(pool, tmp_path, residuals):
    options = {"codec": "hidden|none", "device": "cuda", "sync": {"residuals": residuals}, "nans": {(3, 1)}}
    run(pool, 2, tmp_path, **options, stop_in=2)
    result = run(pool, 2, tmp_path, **options)
    assert distance(result["weights"], follow_rule("adamw", 2, nans={(3, 1)})[-1]) < 1e-4


def test_hidden_codec_strings_are_parsed_and_validated():
    assert SyncSection(codec="Hidden").codec == SyncSection(codec="hidden | all|int4").codec == f"hidden|{INT4}"
    section = SyncSection(codec="hidden|lowrank(32)|int4+embeddings")
    assert section.hidden and section.embeddings and section.setting.message_codec == "lowrank(rank=32)|int4(block=64)"
    for codec in ("hidden|auto", "hidden|every(4)", "hidden|diloco", "hidden(2)|auto", "hidden|hidden"):
        with pytest.raises(ValueError, match="sent at every step"):
            SyncSection(codec=codec)
    with pytest.raises(ValueError, match="Did you mean 'hidden'"):
        SyncSection(codec="hiden|all|int4")


def held_bytes(context: Context, folder: Path) -> tuple[int, int]:
    """Return the bytes of the extra buffers for hidden steps, and of the synchronizer's snapshot tensors."""
    model = runs.make_model()
    settings = config(sync={"codec": "hidden", "embeddings": True}, run={"steps": 3}, balance="off")
    with Kit(open_rank(context, folder), model, OPTIMIZERS["sgd"](model.parameters()), settings) as kit:
        for batch in kit.batches([runs.make_batch(0, 0)]):
            kit.step(runs.loss_fn, batch)
        sync: Any = kit.loop.runtime.sync
        added = [*sync.hidden.trial.weights.values(), *(flat for _, flat in sync.hidden._buffers.buckets)]
        return tensor_bytes(added), tensor_bytes(sync.state_views())


def test_memory_overhead_of_overlapped_exchange_matches_the_prediction(pool, tmp_path):
    sizes = SyncedParameters(2 * runs.WIDTH**2, 0, runs.WIDTH**2)
    hidden, plain = (sync_footprint(codec, sizes, 2) for codec in (f"hidden|{INT4}", INT4))
    assert pool.run(held_bytes, 2, tmp_path)[0] == (hidden.peak - plain.peak, hidden.saved)


def test_automatic_exchange_overlap_requires_enough_memory():
    with torch.device("meta"):
        huge = torch.nn.Linear(1 << 21, 1 << 21)
    small = runs.make_model()
    assert has_room_to_hide(small, OPTIMIZERS["sgd"](small.parameters()))
    assert not has_room_to_hide(small, OPTIMIZERS["sgd"](small.parameters()), local_workers=1 << 30)
    assert not has_room_to_hide(huge, OPTIMIZERS["adamw"](huge.parameters()))


def test_automatic_exchange_overlap_requires_supported_optimizers_and_buffers():
    class Unknown(torch.optim.SGD):
        """Stands for a user-defined optimizer class."""

    model = runs.make_model()
    ddp = mock.Mock(spec=StepDDP, module=model, _join_config=mock.Mock(enable=False))
    assert all(can_hide(ddp, make(model.parameters())) for make in OPTIMIZERS.values())
    assert can_hide(ddp, trainingkit.muon(model)) and not can_hide(ddp, Unknown(model.parameters()))
    model.append(torch.nn.BatchNorm1d(4)).register_buffer("mask", torch.ones(1), persistent=False)
    assert not has_stateful_buffers(model)
    torch.nn.utils.parametrizations.spectral_norm(model[0])
    assert has_stateful_buffers(model)


def one_pass(context: Context, folder: Path, lr: float = 0.5, **sections: Any) -> torch.Tensor:
    """Return the weights that a script sees after its loop, in a run without `run.steps`."""
    model = runs.make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)
    rate = torch.optim.lr_scheduler.LambdaLR(optimizer, runs.lr_factor)
    settings = config(**{"sync": {"codec": "hidden|none"}, "step": {"clip_norm": CLIP}} | sections)
    with Kit(open_rank(context, folder), model, optimizer, settings, rate=rate) as kit:
        for batch in kit.batches([runs.make_batch(step, kit.rank) for step in range(STEPS)]):
            kit.step(runs.loss_fn, batch)
        return flat_weights(model)


def test_last_overlapped_update_is_applied_when_the_loop_ends(pool, tmp_path):
    assert distance(pool.run(one_pass, 2, tmp_path)[0], follow_rule("sgd", 2)[-1]) < 1e-4


def check_diverged_ranks_raise(context: Context, folder: Path) -> None:
    with mock.patch.object(loop_checks, "FIRST_HIDDEN_CHECK", 2):
        one_pass(context, folder / "equal")
        with pytest.raises(StepError, match="ranks hold different models"):
            one_pass(context, folder / "unequal", lr=0.5 + context.rank)


def test_replicas_that_drift_apart_are_noticed(pool, tmp_path):
    pool.run(check_diverged_ranks_raise, 2, tmp_path)


def check_nan_exchanges_raise(context: Context, folder: Path) -> None:
    wait = HiddenMode.wait

    def wait_and_inject_nan(sync: Any) -> None:
        wait(sync)
        for mean in sync.pending.means.values() if sync.pending else ():
            mean.fill_(math.nan)

    with mock.patch.object(HiddenMode, "wait", wait_and_inject_nan), pytest.raises(StepError, match="3 steps in a row"):
        one_pass(context, folder, step={"max_aborts": 3})


def test_non_finite_mean_gradients_end_the_run(pool, tmp_path):
    pool.run(check_nan_exchanges_raise, 2, tmp_path)


def test_snapshot_missing_the_last_update_warns_on_save_and_resume(tmp_path):
    model, notices = runs.make_model(), []
    optimizer = OPTIMIZERS["sgd"](model.parameters())
    with Kit(open_alone(tmp_path), model, optimizer, config()) as kit:
        for batch in kit.batches([runs.make_batch(0, 0)]):
            kit.step(runs.loss_fn, batch)
        runtime, loop = kit.loop.runtime, kit.loop
        replica = Replica(loop.state, {UNFINISHED: {}, UNSENT: {}}, (), has_optimizer=True)
        progress = LoopProgress(1, loop.state.position.state_dict())
        save_alone(replica, progress, kit.session, runtime.checkpointer.state_dict(), notices.append)
        kit.fail(RuntimeError("the hub is gone"))
    assert "lacks that step's update" in notices[-1]
    Kit(open_alone(tmp_path), model, optimizer, config()).close()
    assert any("samples of step 1 are skipped" in text for _, _, text in events(tmp_path, 0))


@pytest.mark.parametrize(
    ("period", "lookahead", "optimizer", "nans"),
    [
        (2, "trial", "adamw", set()),
        (2, "half", "adamw", {(2, 1)}),
        (3, "half", "sgd", set()),
        (3, "none", "adamw", set()),
        (3, "trial", "sgd", {(0, 1), (2, 0), (4, 0), (4, 1)}),
        (2, "corrected", "adamw", {(3, 0)}),
        (1, "corrected", "sgd", set()),
    ],
)
def test_accumulated_and_corrected_updates_match_the_reference(pool, tmp_path, period, lookahead, optimizer, nans):
    codec = f"hidden({period}, lookahead={lookahead})|none"
    result = run(pool, 2, tmp_path, codec=codec, optimizer=optimizer, nans=nans, evaluate=(3, 4))
    assert distance(result["weights"], runs.follow_periods(optimizer, period, lookahead, nans=nans)) < 1e-3
    other_rule = runs.follow_periods(optimizer, period, "none" if lookahead == "trial" else "trial", nans=nans)
    assert distance(result["weights"], other_rule) > 3e-3


def test_incomplete_period_is_applied_when_the_loop_ends(pool, tmp_path):
    weights = pool.run(one_pass_in_periods, 2, tmp_path)[0]
    assert distance(weights, runs.follow_periods("sgd", 4)) < 1e-3


def one_pass_in_periods(context: Context, folder: Path) -> torch.Tensor:
    return one_pass(context, folder, sync={"codec": "hidden(4)|none"})


@pytest.mark.long
def test_level_may_change_within_a_period(pool, tmp_path):
    three, two = (Level(INT4, hidden=True, accumulate=steps) for steps in (3, 2))
    levels = {0: three, 2: Level("none"), 3: two, 4: Level(INT4, every=2), 6: three}
    options = replay(tmp_path / "decisions.jsonl", levels)
    straight = run(pool, 2, tmp_path / "straight", **options)
    saving = run(pool, 2, tmp_path / "saving", **options, settings={"snapshot": {"every": 1}})
    assert torch.equal(straight["weights"], saving["weights"])


@pytest.mark.gpu(2)
def test_resume_within_a_period_matches_the_reference_on_gpus(pool, tmp_path):
    options = {"codec": "hidden(2, lookahead=corrected)|none", "device": "cuda"}
    run(pool, 2, tmp_path, **options, stop_in=4)
    result = run(pool, 2, tmp_path, **options)
    assert distance(result["weights"], runs.follow_periods("adamw", 2, "corrected")) < 1e-3


def saved_bytes_within_a_period(context: Context, folder: Path, codec: str) -> int:
    model = runs.make_model()
    settings = config(sync={"codec": codec, "embeddings": True}, run={"steps": 6}, balance="off")
    with Kit(open_rank(context, folder), model, OPTIMIZERS["sgd"](model.parameters()), settings) as kit:
        sizes = []
        for batch in kit.batches([runs.make_batch(0, 0)]):
            kit.step(runs.loss_fn, batch)
            sizes.append(tensor_bytes(kit.loop.runtime.sync.state_views()))
        return max(sizes)


def test_memory_estimate_counts_accumulated_gradients_and_extrapolated_weights(pool, tmp_path):
    codec, sizes = "hidden(2, lookahead=corrected)", SyncedParameters(2 * runs.WIDTH**2, 0, runs.WIDTH**2)
    assert pool.run(saved_bytes_within_a_period, 2, tmp_path, codec)[0] == sync_footprint(codec, sizes, 2).saved


def test_resume_on_more_ranks_keeps_the_mean_of_the_accumulated_gradients():
    def state(weight, **sums):
        return {"period": {"steps": 2}, "accumulated": {"weight": weight, "sums": sums}}

    one = torch.ones(2)
    resized = SyncState.resize([state(1.0, a=one), state(3.0, a=7 * one, b=one)])["accumulated"]
    means = {name: (total / resized["weight"]).tolist() for name, total in resized["sums"].items()}
    assert means == {"a": [2.0, 2.0], "b": [0.25, 0.25]}


@pytest.mark.long
def test_resume_without_the_hidden_exchange_reports_the_unapplied_steps(pool, tmp_path):
    assert run(pool, 2, tmp_path, codec="hidden(7)", stop_in=3)["step"] == 4
    assert run(pool, 3, tmp_path, codec="hidden(7)", stop_in=5)["step"] == 6
    run(pool, 1, tmp_path, codec="hidden(7)")
    assert any("samples after step 0 are skipped" in text for _, _, text in events(tmp_path, 0))


def test_waiting_after_each_step_matches_synchronous_training(pool, tmp_path):
    result = run(pool, 2, tmp_path, codec="hidden(lookahead=none)|none")
    assert distance(result["weights"], follow_rule("adamw", 2, hides=lambda step: False)[-1]) < 1e-4
