"""Under `launch`, hidden and streamed steps keep the ranks of a DDP script in agreement, or do not start."""

import contextlib
import gc
import io
import re
import threading
import warnings
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, prune

from ranks import until
from support.generated_loops import launched
from support.slow_link import pretend_link
from trainingkit.integrations.launched import replicas
from trainingkit.integrations.launched.loop_watch import compares_gradients
from trainingkit.integrations.scripts.jobs.job_reports import RankReport

STREAM, HIDDEN = "stream(3)", "hidden"
AUTO = "auto"
STARTED = {STREAM: "now take local steps", AUTO: "now take local steps", HIDDEN: "during the next step"}
STEPS = 40


def flat(model):
    return parameters_to_vector(model.parameters()).detach()


def compute_loss(model, seed):
    inputs = torch.randn(32, 64, generator=torch.Generator().manual_seed(seed))
    return (model(inputs) - inputs[:, :4]).square().mean()


class Script:
    """A DDP script with optional habits. `agreed` collects the values that are equal on all ranks under DDP."""

    def __init__(self, rank, habits):
        torch.manual_seed(0)
        self.rank = rank
        self.habits = habits
        norm = nn.BatchNorm1d(64) if "batch_norm" in habits else nn.Identity()
        self.module = nn.Sequential(nn.Linear(64, 64), norm, nn.Tanh(), nn.Linear(64, 4))
        self.module[3].requires_grad_("unfreezing" not in habits)
        if "counter" in habits:
            self.module.register_buffer("calls", torch.zeros(()))
        self.model = DistributedDataParallel(
            self.module, gradient_as_bucket_view="views" in habits, find_unused_parameters="unused" in habits
        )
        parts = [self.module[:1], self.module[1:]] if "two_optimizers" in habits else [self.module]
        self.optimizers = [torch.optim.AdamW(part.parameters(), 5e-3) for part in parts]
        self.plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(
            self.optimizers[0], factor=0.9, patience=0, threshold=0.5
        )
        self.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, enabled="scaler" in habits)
        if "collective" in habits:
            self.optimizers[0].register_step_post_hook(lambda *_: dist.barrier())
        self.average = flat(self.module)
        self.agreed = []

    def backward(self, step):
        self.model.zero_grad(set_to_none="views" not in self.habits)
        if "no_sync" in self.habits:
            with self.model.no_sync():
                self.scaler.scale(compute_loss(self.model, 100 * step + 50 + self.rank)).backward()
            self.average.lerp_(flat(self.module), 0.1)
        if "rollouts" in self.habits:
            torch.no_grad()(compute_loss)(self.module, step)
        passes = 2 if "accumulation" in self.habits and step != 8 else 1  # Step 8 stands for the end of an epoch.
        for number in range(passes):
            loss = compute_loss(self.model, 100 * step + 10 * number + self.rank) / passes
            overflows = {"scaler", "bad_batches"} & set(self.habits) and (step, self.rank, number) in (
                (5, 1, 0),
                (12, 0, 0),
            )
            self.scaler.scale(loss * (torch.inf if overflows else 1.0)).backward()

    def step(self, step):
        if "closure" in self.habits:
            self.optimizers[0].step(lambda: self.backward(step))
            return
        self.backward(step)
        if "bad_batches" in self.habits and step in (5, 12):  # All ranks have seen an all-reduced loss of NaN.
            return
        if "spikes" in self.habits:
            self.step_unless_spike()
        elif not ("disagreeing" in self.habits and (step, self.rank) == (10, 1)):
            for optimizer in self.optimizers:
                self.scaler.step(optimizer)
            self.scaler.update()

    def step_unless_spike(self):
        norm = clip_grad_norm_(self.model.parameters(), 1.0)
        if norm < 100:
            self.optimizers[0].step()

    def change_midway(self):
        if "unfreezing" in self.habits:
            self.module.requires_grad_(True)
        if "rewrapping" in self.habits:
            self.model = DistributedDataParallel(self.module)
        if "new_optimizer" in self.habits:
            self.optimizers = [torch.optim.AdamW(self.module.parameters(), 5e-3)]
        if "late_write" in self.habits:
            self.module[3].bias.data.fill_(7.0)

    @torch.no_grad()
    def evaluate(self):
        self.model.eval()
        if self.rank == 0:
            compute_loss(self.module, 1)
            torch.save(self.module.state_dict(), io.BytesIO())
            torch.save(self.module, io.BytesIO())
        loss = compute_loss(self.model, 1).item()
        self.model.train()
        return loss

    @torch.no_grad()
    def read_evaluated_weights(self):
        seen = []
        with self.module[3].register_forward_hook(lambda *_: seen.append(flat(self.module).tolist())):
            compute_loss(self.model.eval(), 1)
        return seen[0]

    def train(self):
        for step in range(STEPS):
            self.step(step)
            if "clamping" in self.habits:
                self.module[0].weight.data.clamp_(-0.1, 0.1)
            if "counter" in self.habits:
                self.module.calls += 1
            self.average.lerp_(flat(self.module), 0.1)
            if step == 6 and self.rank == 0:  # Its broadcast of buffers pairs with the others' next training pass.
                torch.no_grad()(compute_loss)(self.model.eval() if "join" not in self.habits else self.module, 1)
                self.model.train()
            if step == 7:
                self.change_midway()
            if step % 5 == 4:
                self.plateau.step(self.evaluate())
            self.agreed.append((self.scaler.get_scale(), self.plateau.best))


def run_script(context, codec, habits, rate=2e3, before_end=tuple):
    with pretend_link(context, rate), launched(codec) as notices:
        script = Script(context.rank, habits.split())
        with script.model.join() if "join" in habits else contextlib.nullcontext():
            script.train()
        before_end()
        return {
            "notices": " ".join(notices),
            "agreed": script.agreed,
            "weights": flat(script.module).tolist(),
            "average": script.average.tolist(),
            "evaluated": script.read_evaluated_weights(),
            "loss": script.evaluate(),
            "scale": script.scaler.get_scale(),
            "lr": script.optimizers[0].param_groups[0]["lr"],
        }


@pytest.mark.parametrize(
    ("codec", "habits"),
    [
        (STREAM, "scaler batch_norm"),
        (STREAM, "scaler batch_norm accumulation views two_optimizers"),
        (STREAM, "closure unfreezing unused"),
        (STREAM, "rewrapping no_sync"),
        (STREAM, "bad_batches unused"),
        (STREAM, "new_optimizer"),
        (AUTO, "scaler batch_norm accumulation two_optimizers"),
        (AUTO, "closure unfreezing unused"),
        (AUTO, "rewrapping new_optimizer no_sync"),
        (HIDDEN, "scaler batch_norm"),
        (HIDDEN, "closure new_optimizer no_sync unused"),
        (HIDDEN, "spikes rewrapping"),
    ],
)
def test_ranks_agree_on_evaluations_scales_and_schedules(pool, codec, habits):
    first, second = pool.run(run_script, 2, codec, habits)
    plain, _ = pool.run(run_script, 2, "none", habits.replace("unfreezing", "unfreezing rewrapping"))
    assert first == second
    assert STARTED[codec] in first["notices"] and "waits" not in first["notices"]
    assert first["scale"] == plain["scale"]
    assert first["loss"] < plain["loss"] + 0.05 < 0.2  # The untrained model has about 1.


@pytest.mark.parametrize(
    ("codec", "habits", "reason"),
    [
        (STREAM, "spikes", "compares its gradients"),
        (STREAM, "clamping", "changes the weights"),
        (STREAM, "counter", "buffers"),
        (STREAM, "join", "join"),
        (STREAM, "collective", "collectives"),
        (STREAM, "rollouts", "no_grad"),
        (AUTO, "spikes", "compares its gradients"),
        (AUTO, "join", "join"),
        (HIDDEN, "accumulation", "without no_sync"),
        (HIDDEN, "two_optimizers", "several optimizers"),
    ],
)
def test_unsuitable_loop_stays_synchronous_and_is_told_why(pool, codec, habits, reason):
    first, second = pool.run(run_script, 2, codec, habits)
    assert first == second
    assert reason in first["notices"] and STARTED[codec] not in first["notices"]


class OwnSGD(torch.optim.SGD):
    """An optimizer that `launch` does not know."""


class ShardedSGD(torch.optim.Optimizer):
    """Each rank's momentum counts only for the weights that it broadcasts."""

    def __init__(self, parameters, **settings):
        super().__init__(parameters, settings)

    @torch.no_grad()
    def step(self):
        for index, weight in enumerate(self.param_groups[0]["params"]):
            weight.sub_(self.state[weight]["momentum_buffer"].mul_(0.9).add_(weight.grad), alpha=0.1)
            dist.broadcast(weight, index % 2)


def resume_with_unequal_momentum(context, kind):
    with pretend_link(context, 2e3), launched(AUTO):
        script = Script(context.rank, [])
        if kind is ZeroRedundancyOptimizer:
            optimizer = kind(script.module.parameters(), torch.optim.SGD, lr=0.1, momentum=0.9)
        else:
            optimizer = kind(script.module.parameters(), lr=0.1, momentum=0.9)
        for weight in script.module.parameters():
            own = {"momentum_buffer": torch.full_like(weight, context.rank)}
            optimizer.state[weight] = None if kind is ZeroRedundancyOptimizer else own
        script.optimizers = [optimizer]
        script.step(0)
        momenta = [state["momentum_buffer"].mean().item() for state in optimizer.state.values() if state]
        return flat(script.module).tolist(), torch.tensor(momenta)


@pytest.mark.parametrize(
    ("kind", "difference"), [(torch.optim.SGD, 0), (OwnSGD, 0), (ShardedSGD, 0.9), (ZeroRedundancyOptimizer, 0)]
)
def test_resumed_optimizer_states_are_merged_unless_they_are_shards(pool, kind, difference):
    (weights, momenta), (other_weights, other_momenta) = pool.run(resume_with_unequal_momentum, 2, kind)
    assert weights == other_weights
    torch.testing.assert_close(other_momenta, momenta + difference)


def run_with_steps_that_become_longer(context):
    with contextlib.ExitStack() as later, mock.patch.object(Script, "change_midway") as change:
        change.side_effect = lambda: later.enter_context(pretend_link(context, 300.0, compute_s=1.5))
        return run_script(context, AUTO, "scaler", rate=300.0, before_end=later.close)


def test_auto_changes_the_message_of_a_launched_script(pool):
    first, second = pool.run(run_with_steps_that_become_longer, 2)
    assert first == second
    assert re.search(r"density=0\.0\d.*density=0\.125, \S+ from step \d+: the compute time", first["notices"])
    assert first["loss"] < 0.2
    best_losses = [best for _, best in first["agreed"]]
    assert first["loss"] < best_losses[-11], "the shared weights still improve after the change"


@pytest.mark.parametrize("codec", [STREAM, AUTO])
def test_ranks_that_disagree_on_a_skip_return_to_one_model(pool, codec):
    first, second, third = pool.run(run_script, 3, codec, "disagreeing")
    assert first["weights"] == second["weights"] == third["weights"]
    assert "disagreed" in first["notices"]


def test_weights_that_the_script_writes_during_streaming_are_kept(pool):
    first, second = pool.run(run_script, 2, STREAM, "late_write")
    assert first == second
    assert all(6.5 < bias < 7.0 for bias in first["weights"][-4:])


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("n = 0\nfor p in ps: n += p.grad.norm()\nif step > 9 and float(n) > 5: skip()", True),
        ("self.n = accelerator.clip_grad_norm_(ps, 1)\nif self.n >= 3: skip()", True),
        ("if args.max_grad_norm > 0: n = clip_grad_norm_(ps, 1)\nif not isfinite(n): skip()", False),
        ("n = clip_grad_norm_(ps, 1)\nif n > 50: print(n)", False),
        ("n = clip_grad_norm_(ps, 1)\nif n > 50: print(n); skipped += 1", True),
        ("n = clip_grad_norm_(ps, 1)\nif not is_spike(n): optimizer.step()", True),
        ("def unused():\n  if clip_grad_norm_(ps, 1) > 5: skip()", False),
    ],
)
def test_only_comparisons_of_gradients_count(source, expected):
    assert compares_gradients(source, is_module=True) is expected


def train_folds(context, codec):
    folds = []
    threads = []

    def collect_last_fold():
        gc.collect()
        return folds[-1]() is None

    with launched(codec):
        for _ in range(4):
            script = Script(context.rank, ())
            for step in range(5):
                script.step(step)
            if script.model.launched_replica.target.driver:
                script.model.launched_replica.target.driver.wait()
            folds.append(weakref.ref(script.module))
            threads.append(
                (
                    sum("exchange-0" in each.name for each in threading.enumerate()),
                    len(dist.distributed_c10d._world.pg_map),
                )
            )
            del script
            until(collect_last_fold, deadline_s=60, what="an exchange thread has dropped its last bucket")
        return [fold() is None for fold in folds], threads


@pytest.mark.parametrize("codec", ["auto", HIDDEN, STREAM])
def test_finished_folds_free_their_models_threads_and_groups(pool, codec):
    for are_freed, resources in pool.run(train_folds, 2, codec):
        assert all(are_freed)
        assert resources[-1] == resources[0]


def count_plain_bytes(context, codec, habit):
    report = RankReport()
    with contextlib.ExitStack() as undo:
        models = replicas.Replicas(codec, mock.Mock(), undo, sends_only_differences=True)
        script = Script(context.rank, [habit])
        script.optimizers[0].register_step_pre_hook(lambda optimizer, *_: models.before_step(optimizer))
        for step in range(8):
            script.step(step)
        models.update(report)
        models.release()
    return report.plain_bytes / flat(script.module).nbytes


@pytest.mark.parametrize("codec", ["none", "all|bf16", STREAM])
@pytest.mark.parametrize(("habit", "exchanges"), [("accumulation", 16), ("no_sync", 8)])
def test_plain_bytes_count_each_pass_that_ddp_would_synchronize(pool, codec, habit, exchanges):
    assert pool.run(count_plain_bytes, 2, codec, habit) == [exchanges] * 2


def count_stale_rollouts(context):
    """Return the largest difference between a rollout in eval mode and the training pass on the same inputs."""
    with launched("stream(6)") as notices:
        script = Script(context.rank, ())
        differences = []
        for step in range(24):
            if step % 4 == 0:
                old = torch.no_grad()(compute_loss)(script.module.eval(), step + context.rank)
                differences.append(abs(compute_loss(script.module.train(), step + context.rank) - old).item())
            script.step(step)
        return max(differences), " ".join(notices)


def test_rollouts_use_the_weights_of_training(pool):
    for difference, notices in pool.run(count_stale_rollouts, 2):
        assert difference == 0
        assert STARTED[STREAM] in notices and "waits" not in notices


class MasterWeightSGD(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            master = self.state[weight].setdefault("master", weight.clone())
            weight.copy_(master.sub_(weight.grad, alpha=0.1))


def change_the_loop_late(context, change):
    with launched(STREAM, checks_drift=True) as notices:
        script = Script(context.rank, ())
        if change == "master_weights":
            script.optimizers = [MasterWeightSGD(script.module.parameters())]
        for step in range(8):
            script.step(step)
        if change == "rate":
            script.optimizers[0].param_groups[0]["lr"] *= 1 + context.rank
        if change == "spikes":
            script.habits = ["spikes"]
        if change == "resize":
            script.model = None
            script.module[3].bias.data = torch.zeros(1)
            script.habits = ["rewrapping", "new_optimizer", "spikes"]
            script.change_midway()
        for step in range(8, 20):
            if change != "own_reduction":
                script.step(step)
                continue
            script.module.zero_grad()
            compute_loss(script.module, 10 * step + context.rank).backward()
            for weight in script.module.parameters():
                dist.all_reduce(weight.grad)
            script.optimizers[0].step()
        return flat(script.module).tolist(), " ".join(notices)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("rate", "learning rate"),
        ("spikes", "compares its gradients"),
        ("resize", "compares its gradients"),
        ("own_reduction", "because the loop takes steps without"),
        ("master_weights", "own copy of the weights"),
    ],
)
def test_a_late_obstacle_leaves_equal_replicas_and_is_named_once(pool, change, reason):
    (weights, notices), (other_weights, _) = pool.run(change_the_loop_late, 2, change)
    assert weights == other_weights
    assert notices.count(reason) == 1 and "drifted" not in notices


def prune_by_magnitude(context, pruned_step):
    with launched(STREAM):
        script = Script(context.rank, ())
        for step in range(12):
            script.step(step)
            if step == pruned_step:
                prune.l1_unstructured(script.module[0], "weight", 0.5)
        return script.module[0].weight_mask.tolist(), script.read_evaluated_weights()


@pytest.mark.parametrize("step", [0, 8])
def test_ranks_share_the_mask_and_the_weights_of_a_pruned_layer(pool, step):
    first, second = pool.run(prune_by_magnitude, 2, step)
    assert first == second


def evaluate_the_first_ranks_checkpoint(context):
    with launched(STREAM):
        script = Script(context.rank, ())
        for step in range(8):
            script.step(step)
        checkpoint = [script.module.state_dict()]
        dist.broadcast_object_list(checkpoint)
        script.module.load_state_dict(checkpoint[0])
        return script.read_evaluated_weights() == flat(script.module).tolist()


def test_a_loaded_checkpoint_is_evaluated_even_on_the_rank_that_saved_it(pool):
    assert all(pool.run(evaluate_the_first_ranks_checkpoint, 2))


def stop_early_on_a_moving_average(context):
    with launched(STREAM) as notices:
        script = Script(context.rank, ())
        ema = torch.optim.swa_utils.AveragedModel(script.module)
        patience = 8
        for step in range(patience):
            script.step(step)
            ema.update_parameters(script.module)
        return compute_loss(ema, 1).item(), " ".join(notices)


def test_ranks_agree_on_a_moving_average_while_streaming(pool):
    first, second = pool.run(stop_early_on_a_moving_average, 2)
    assert first == second and STARTED[STREAM] in first[1] and "waits" not in first[1]


def train_in_a_subgroup(context):
    group = dist.new_group([0, 1])
    if context.rank == 2:
        return ""
    with launched(STREAM) as notices:
        model = DistributedDataParallel(nn.Linear(64, 4), process_group=group)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        for step in range(5):
            compute_loss(model, step).backward()
            optimizer.step()
        return " ".join(notices)


def test_a_model_on_some_of_the_ranks_stays_synchronous(pool):
    notices, _, _ = pool.run(train_in_a_subgroup, 3)
    assert "does not include all ranks" in notices and STARTED[STREAM] not in notices


def evaluate_compiled(context, kind):
    with launched(STREAM) as notices, warnings.catch_warnings(action="ignore"):
        script = Script(context.rank, ())
        if kind == "wrapper":
            script.model = torch.compile(script.model, backend="eager")
        elif kind == "module":
            script.model = DistributedDataParallel(torch.compile(script.module, backend="eager", fullgraph=True))
        else:
            script.module.compile(backend="eager")
        addresses = [weight.data_ptr() for weight in script.module.parameters()]
        for step in range(10):
            script.step(step)
        own = flat(script.module)
        loss = torch.no_grad()(compute_loss)(script.model.eval(), 1).item()
        assert torch.equal(own, flat(script.module))
        assert addresses == [weight.data_ptr() for weight in script.module.parameters()]
        assert STARTED[STREAM] in notices[-1]
        return loss


@pytest.mark.long
@pytest.mark.parametrize("kind", ["wrapper", "module", "in_place"])
def test_compiled_models_agree_on_an_evaluation_and_keep_their_addresses(pool, kind):
    first, second = pool.run(evaluate_compiled, 2, kind)
    assert first == second
