"""`compress` hides the exchange in an ordinary training loop."""

from __future__ import annotations

import contextlib
import copy
import io
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import trainingkit
from ranks import Context
from support import hidden_runs as runs
from support.gpu_sync_runs import device_of
from support.hidden_runs import CLIP, STEPS, distance, flat_weights, follow_rule
from trainingkit.compat.distributed import default_store
from trainingkit.core.errors import ConfigError, StepError


class Script:
    """A loop with accumulation, clipping, a scheduler and a GradScaler whose scale changes in every step."""

    def __init__(self, context: Context, codec: str, device: str = "cpu", **adamw: Any) -> None:
        self.rank, self.device = context.rank, device_of(context, device)
        self.model = runs.make_model().to(self.device)
        self.ddp = DistributedDataParallel(self.model)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01, weight_decay=0.1, eps=1e-6, **adamw)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, runs.lr_factor)
        self.scaler = torch.amp.GradScaler(device, init_scale=4.0, growth_interval=1)
        self.sync = trainingkit.compress(self.ddp, codec, optimizer=self.optimizer, embeddings=True)
        self.sync.scaler = self.scaler

    def step(self, step: int, *, nans: Any = (), no_sync: bool = True) -> None:
        inputs, labels = (each.to(self.device) for each in runs.make_batch(step, self.rank, nans))
        self.sync.weight = len(labels)
        self.optimizer.zero_grad(set_to_none=step % 2 == 0)
        for index, half in enumerate(zip(inputs.chunk(2), labels.chunk(2), strict=True)):
            with self.ddp.no_sync() if no_sync and index == 0 else contextlib.nullcontext():
                self.scaler.scale(runs.loss_fn(self.ddp, half) / 2).backward()
        self.scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_norm_(self.model.parameters(), CLIP)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.scheduler.step()

    def parts(self) -> list[Any]:
        """Return the stateful objects that a checkpoint saves and loads."""
        return [self.model, self.optimizer, self.scheduler, self.scaler, self.sync]


def train(context: Context, codec: str, options: dict[str, Any], resume_at: int | None = None, nans: Any = ()) -> Any:
    """Train with an optional resume. Return the final weights, and rank 0's stale and shared weights after step 3."""
    script, previews = Script(context, codec, **options), {}
    for step in range(STEPS):
        if step == resume_at:
            file = io.BytesIO()
            torch.save([part.state_dict() for part in script.parts()], file)
            script.sync.close()
            script = Script(context, codec, **options)
            for part, state in zip(script.parts(), torch.load(io.BytesIO(file.getvalue())), strict=True):
                part.load_state_dict(state)
        script.step(step, nans=nans)
        if context.rank == 0 and step == 3:
            previews["late"] = flat_weights(script.model)
            with script.sync.global_weights():
                previews["current"] = flat_weights(script.model)
    script.sync.settle()
    script.sync.close()
    return flat_weights(script.model), previews


def check_against_reference(pool: Any, ranks: int, options: dict[str, Any]) -> None:
    """Check that all ranks end with equal weights, which match the reference update rule."""
    (weights, previews), *others = pool.run(train, ranks, "hidden|none", options, deadline_s=180)
    expected = follow_rule("adamw", ranks, clips_first_trial=False)  # the script has not clipped a mean by then
    assert all(torch.equal(weights, other) for other, _ in others)
    assert distance(weights, expected[-1]) < 1e-4
    assert distance(previews["late"], expected[2]) < 1e-4 and distance(previews["current"], expected[3]) < 1e-4


@pytest.mark.parametrize(("ranks", "options"), [(2, {}), (3, {"fused": True})])
def test_overlapped_exchange_in_a_custom_loop_matches_the_reference_update(pool, ranks, options):
    check_against_reference(pool, ranks, options)


@pytest.mark.gpu(2)
def test_overlapped_exchange_in_a_custom_loop_matches_the_reference_update_on_gpus(pool):
    check_against_reference(pool, 2, {"device": "cuda"})


def test_a_checkpoint_resumes_exactly_and_a_nan_step_is_skipped_on_all_ranks(pool):
    straight, resumed = (pool.run(train, 2, "hidden|all|int4", {}, at, {(4, 1)}, deadline_s=180) for at in (None, 3))
    assert straight[0][0].isfinite().all()
    assert all(torch.equal(weights, straight[0][0]) for weights, _ in (*straight, *resumed))


def train_with_closures(context: Context) -> torch.Tensor:
    ddp = DistributedDataParallel(runs.make_model(), gradient_as_bucket_view=True)
    optimizer = runs.OPTIMIZERS["sgd"](ddp.parameters())
    sync = trainingkit.compress(ddp, "hidden|none", optimizer=optimizer)
    for step in range(STEPS):
        batch = runs.make_batch(step, context.rank)
        sync.weight, optimizer.param_groups[0]["lr"] = len(batch[1]), 0.5 * runs.lr_factor(step)

        def closure(batch: Any = batch) -> Any:
            optimizer.zero_grad()
            runs.loss_fn(ddp, batch).backward()
            sync.clip(CLIP)

        optimizer.step(closure)
    sync.detach()
    sync.close()
    return flat_weights(ddp)


def test_overlapped_exchange_supports_closures_and_gradient_clipping(pool):
    assert distance(pool.run(train_with_closures, 2)[0], follow_rule("sgd", 2)[-1]) < 1e-4


class CountingSGD(torch.optim.SGD):
    """Keeps a counter in its parameter group, as Prodigy and Schedule-Free do."""

    def step(self, closure: Any = None) -> None:
        self.param_groups[0]["k"] = self.param_groups[0].get("k", 0) + 1


def count_steps(context: Context) -> list[int]:
    """Train for five steps, and return the optimizer's own step counter after each."""
    ddp, counts = DistributedDataParallel(runs.make_model()), []
    optimizer = CountingSGD(ddp.parameters())
    sync = trainingkit.compress(ddp, "hidden|none", optimizer=optimizer)
    for step in range(5):
        optimizer.zero_grad()
        runs.loss_fn(ddp, runs.make_batch(step, context.rank)).backward()
        optimizer.step()
        counts.append(optimizer.param_groups[0]["k"])
    sync.rest()
    sync.close()
    return counts


def test_optimizer_changes_to_its_param_groups_are_preserved(pool):
    assert pool.run(count_steps, 2)[0] == [1, 2, 3, 4, 5]


def evaluate_and_save(context: Context, training: bool) -> torch.Tensor:
    """Evaluate and save between steps, and between forward and backward."""
    model, probe = runs.make_model(), runs.make_batch(0, 0)[0]
    ddp, optimizer = DistributedDataParallel(model), runs.OPTIMIZERS["sgd"](model.parameters())
    sync = trainingkit.compress(ddp, "hidden|none", optimizer=optimizer)
    for step in range(STEPS):
        batch, shared = runs.make_batch(step, context.rank), copy.deepcopy(model)
        sync.weight, optimizer.param_groups[0]["lr"] = len(batch[1]), 0.5 * runs.lr_factor(step)
        if training:
            with ddp.no_sync():
                assert torch.equal(ddp.eval()(probe), shared(probe))
        optimizer.zero_grad()
        loss = runs.loss_fn(ddp.train(training), batch)
        torch.testing.assert_close(model.state_dict(), shared.state_dict(), rtol=0, atol=0)
        with torch.no_grad():
            assert torch.equal(model(probe), shared(probe))
        loss.backward()
        sync.clip(CLIP)
        optimizer.step()
    torch.save(model, io.BytesIO())
    with sync.global_weights(), torch.no_grad():
        preview = model(probe)
    sync.settle()
    torch.testing.assert_close(preview, model(probe))
    sync.close()
    return flat_weights(model)


@pytest.mark.parametrize("training", [True, False])
def test_overlapped_exchange_evaluates_and_saves_synchronized_weights(pool, training):
    assert distance(pool.run(evaluate_and_save, 2, training)[0], follow_rule("sgd", 2)[-1]) < 1e-4


def drift_with_one_rank_ahead(context: Context, leader: int) -> int | None:
    """Let `leader` run as far ahead as it can while the weights differ. Return the step that raises."""
    model, store = runs.make_model(), default_store()
    ddp, optimizer = DistributedDataParallel(model), torch.optim.SGD(model.parameters(), lr=0.01)
    with contextlib.closing(trainingkit.compress(ddp, "hidden|none", optimizer=optimizer)) as sync:
        for step in range(12):
            if (context.rank, step) == (1, 3):
                sync.rest()
                model.load_state_dict({name: 3 * weight for name, weight in model.state_dict().items()})
            if context.rank != leader and 3 <= step < 7:
                store.wait([f"forward/{leader}/{step + 1}"])
            optimizer.zero_grad()
            try:
                loss = runs.loss_fn(ddp, runs.make_batch(step, context.rank))
            except StepError as error:
                assert "drifted apart" in str(error)
                sync.rest()
                return step
            store.set(f"forward/{context.rank}/{step}", "")
            loss.backward()
            optimizer.step()
        sync.settle()
    return None


@pytest.mark.parametrize("leader", [0, 1])
def test_drift_raises_at_the_same_step_when_one_rank_runs_ahead(pool, leader):
    assert pool.run(drift_with_one_rank_ahead, 2, leader) == [8, 8]


def check_unsupported_loops(context: Context) -> None:
    ddp = DistributedDataParallel(runs.make_model())
    with pytest.raises(ConfigError, match="wraps another one"):
        trainingkit.compress(ddp, "hidden", optimizer=ZeroRedundancyOptimizer(ddp.parameters(), torch.optim.AdamW))
    with pytest.raises(ConfigError, match=r"without 2\.weight"):
        trainingkit.compress(ddp, "hidden", optimizer=torch.optim.SGD(ddp.module[0].parameters()))
    with pytest.raises(ConfigError, match="Pass optimizer= to compress"):
        trainingkit.compress(DistributedDataParallel(runs.make_model()), "hidden|all|int4")
    script = Script(context, "hidden|none")
    script.sync.scaler = None
    with pytest.raises(ConfigError, match=r"Set sync\.scaler"):
        script.step(0)
    script.sync.close()
    script = Script(context, "hidden|none")
    with pytest.raises(StepError, match="no_sync"):
        for step in range(2):
            script.step(step, no_sync=False)
    script.sync.close()
    script = Script(context, "hidden|none")
    with pytest.raises(StepError, match="discards a backward pass in every step"):
        for step in range(10):
            script.step(step)
            runs.loss_fn(script.ddp, runs.make_batch(step, 0)).backward()
    assert torch.equal(flat_weights(script.model), flat_weights(runs.make_model()))
    script.sync.close()


def test_overlapped_exchange_refuses_unsupported_training_loops(pool):
    pool.run(check_unsupported_loops, 2)
