"""`trainingkit train SCRIPT` against the plain run of the same Trainer or TRL script."""

import contextlib
import json
import re
import shutil
import signal
import statistics
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
import torch

from ranks import until
from ranks.cli import start_cli
from support.elastic_runs import DEADLINE_S, Hosts
from support.open_runs import INVITATION
from trainingkit.core.records import StepRecord, read_records
from trainingkit.recovery.layout import published_paths
from trainingkit.recovery.store import Reader
from trainingkit.report.status import read_status

SCRIPT = Path(__file__).parents[1] / "support/trainer_script.py"
TRAIN = ("train", SCRIPT.name, "--set", "run.folder=runs/job", "--set", "sync.codec=none")
RELAY = 9
VERY_SLOW_PACE = 4
"""Seconds per sample. Even on a busy machine, the estimate for the shortest sample exceeds the first host's step."""
TWO = ("--workers", "2")
ACCUMULATE = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 4}
BEST = {
    "load_best_model_at_end": True,
    "metric_for_best_model": "loss",
    "greater_is_better": True,
    "save_total_limit": 1,
}
"""With these, an early checkpoint is the best one."""
QLORA = {"eval_strategy": "no", "bf16": True}  # On a CPU, bitsandbytes repacks its weights in evaluation mode.
ROUGH_METRICS = ("entropy",) if version("trl").startswith("1.0.") else ()
"""That release averages the entropy over prompts too, so the parts of a micro-batch get slightly wrong weights."""
pytestmark = pytest.mark.usefixtures("preloaded_trainer")
long, slow = pytest.mark.long, pytest.mark.slow


def case(name, *values, mark=slow, **settings):
    return pytest.param(name, settings, *values, marks=mark, id="-".join([name, *list(settings)[-1:]]))


def prepare(folder, **controls):
    folder.mkdir(exist_ok=True)
    if not (folder / SCRIPT.name).exists():
        shutil.copy(SCRIPT, folder)
    for name, value in controls.items():
        (folder / "new").write_text(str(value))
        (folder / "new").replace(folder / name)
    return folder


def finish(command, code=0):
    with contextlib.ExitStack() as stack:
        stack.callback(command.kill)
        found = command.wait(DEADLINE_S).code
    output = command.stdout() + command.stderr()
    assert found == code, output[-5000:]
    return output


def run_plain(folder, name, settings):
    finish(start_cli([name, json.dumps(settings)], cwd=prepare(folder), command=(sys.executable, SCRIPT.name)))
    return folder


def train(folder, name, settings, *options, code=0):
    return finish(start_cli([*TRAIN, *options, "--", name, json.dumps(settings)], cwd=prepare(folder)), code)


def read_result(folder):
    result = torch.load(folder / "result.pt")
    log = [{key: value for key, value in each.items() if not re.search("time|second", key)} for each in result["log"]]
    return result["weights"], log


def assert_same_result(folder, plain, *, lost_step=False):
    """With `lost_step`, a killed host may have taken its part of one step's training metrics with it."""
    (weights, log), (plain_weights, plain_log) = read_result(folder), read_result(plain)
    torch.testing.assert_close(weights, plain_weights, rtol=1e-4, atol=5e-5)
    assert [each["step"] for each in log] == [each["step"] for each in plain_log]
    for entry, expected in zip(log, plain_log, strict=True):
        for key in entry | expected:
            if not lost_step or re.match("eval_(?!num)|epoch|learning_rate", key):
                rel = 0.02 if key in ROUGH_METRICS else 1e-3
                assert entry[key] == pytest.approx(expected[key], rel=rel, abs=1e-4, nan_ok=True), (key, entry["step"])


def passes(folder):
    """Return each worker's (step, rows) for every forward pass."""
    return [[tuple(map(int, line.split())) for line in path.read_text().splitlines()] for path in folder.glob("rows-*")]


def checkpoints(folder):
    return sorted(path.relative_to(folder) for path in folder.glob("out/checkpoint-*/*"))


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        case("sft", mark=long),
        case("dpo"),
        case("reward"),
        case("vit"),
        case("sampled-grpo", max_steps=4),
        case("mlm", calls=2),
    ],
)
def test_one_worker_matches_the_plain_run(tmp_path, name, settings):
    output = train(tmp_path, name, settings)

    assert_same_result(tmp_path, run_plain(tmp_path / "plain", name, settings))
    assert output.count("A second, equal host would") == (name == "sampled-grpo")
    if name in ("sft", "dpo"):  # DPO also runs a reference model, so its FLOPs are unknown.
        (metrics,) = tmp_path.glob("runs/*/metrics/rank-0.jsonl")
        steps = [each for each in read_records(metrics)[0] if isinstance(each, StepRecord)]
        assert {bool(step.flops) for step in steps} == {name == "sft"}


@pytest.mark.parametrize(("name", "settings"), [case("dpo", mark=long), case("sft"), case("grpo", max_steps=4)])
def test_a_cpu_without_bf16_matches_the_plain_run_in_fp32(tmp_path, monkeypatch, name, settings):
    monkeypatch.setenv("ONEDNN_MAX_CPU_ISA", "AVX2")
    output = train(tmp_path, name, settings | {"bf16": True}, *TWO)

    assert "script.skip_slow_bf16: this CPU has no bf16 instructions" in output
    assert_same_result(tmp_path, run_plain(tmp_path / "plain", name, settings | {"bf16": False}))


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        case("dpo", mark=(), disable_tqdm=False),
        case("grpo", mark=long, max_steps=4, gradient_accumulation_steps=2),
        case("sft"),
        case("reward"),
    ],
)
def test_two_workers_share_a_trl_trainer(tmp_path, name, settings):
    output = train(tmp_path, name, settings, *TWO)

    plain = run_plain(tmp_path / "plain", name, settings)
    assert_same_result(tmp_path, plain)
    assert "stay whole" not in output and "different batches" not in output
    assert "script.unpad" in output and "tokens/s" not in output
    assert [worker[0][0] for worker in passes(tmp_path)] == [0, 0]
    assert checkpoints(tmp_path) == checkpoints(plain)
    assert (tmp_path / "tracked").read_text() == (plain / "tracked").read_text()
    if name == "grpo":
        shared, alone = (list(map(int, (each / "generated").read_text().split())) for each in (tmp_path, plain))
        assert shared[:2] == [8, 8] and alone[0] == 16


@pytest.mark.parametrize(
    ("name", "settings", "notice"),
    [
        case("ClassWeighted", "do not add up", mark=long, train_sampling_strategy="sequential"),
        case("Contrastive", "do not add up", **ACCUMULATE),
        case("Counting", "depends on earlier passes"),
        case("resnet", "BatchNorm", **ACCUMULATE),
        case("Focal", None),
        case("OwnStep", None, **ACCUMULATE),
        case("seq2seq", None),
        case("seq2seq", None, predict_with_generate=True, label_smoothing_factor=0.1, optim="adafactor"),
        case("mlm", None, calls=2),
        case(
            "mlm",
            None,
            lr_scheduler_type="reduce_lr_on_plateau",
            lr_scheduler_kwargs={"patience": 0, "threshold": 0.5},
            num_train_epochs=4,
        ),
        case("stream", None, max_steps=5, **ACCUMULATE),
        case("Focal", None, **BEST, num_train_epochs=9, patience=2),
        case("dpo", "do not add up", loss_type=["sigmoid", "sft"]),
        case("grpo", "couples", max_steps=2, top_entropy_quantile=0.9),
        case("sft", "one row per sample", max_length=32, packing=True),
        case("grpo", None, max_steps=5, beta=0.1, scale_rewards="batch", loss_type="bnpo", num_iterations=2),
        case("rloo", None, max_steps=3),
    ],
)
def test_two_workers_split_only_what_is_separable(tmp_path, name, settings, notice):
    output = train(tmp_path, name, settings, *TWO)

    plain = run_plain(tmp_path / "plain", name, settings)
    assert_same_result(tmp_path, plain)
    assert checkpoints(tmp_path) == checkpoints(plain)
    assert notice in output if notice else "stay whole" not in output
    assert "different batches" not in output


@slow
@pytest.mark.parametrize(
    ("name", "settings"),
    [case("dpo", bf16=True), case("dropout"), case("qlora", **QLORA), case("vit", optim="adamw_8bit")],
)
def test_noise_does_not_prevent_splitting(tmp_path, name, settings):
    output = train(tmp_path, name, settings, *TWO, "--set", "script.skip_slow_bf16=false")

    assert "stay whole" not in output
    losses = [
        read_result(each)[1][-1]["train_loss"] for each in (tmp_path, run_plain(tmp_path / "plain", name, settings))
    ]
    assert losses[0] == pytest.approx(losses[1], rel=0.2)


@slow
def test_compressed_gradients_are_weighted_by_unequal_shares(tmp_path):
    train(tmp_path, "Focal", {}, *TWO, "--set", "sync.codec=all|int4(block=64)", "--set", "balance=[7, 1]")

    plain = run_plain(tmp_path / "plain", "Focal", {})
    torch.testing.assert_close(read_result(tmp_path)[0], read_result(plain)[0], rtol=0, atol=1e-3)
    assert min(max(rows for _, rows in worker) for worker in passes(tmp_path)) <= 3


@pytest.mark.parametrize(
    ("name", "settings", "codec"),
    [
        case("dpo", "hidden|all|int4(block=64)"),
        case("sft", "hidden(2)|all|int4(block=64)"),
        case("grpo", "stream(2)", max_steps=4, num_iterations=2),
        case("resnet", "every(4)", **ACCUMULATE),
    ],
)
def test_a_trainer_stays_near_its_plain_run_with_local_or_hidden_steps(tmp_path, name, settings, codec):
    output = train(tmp_path, name, settings, *TWO, "--set", f"sync.codec={codec}", "--set", "balance=off")

    plain = run_plain(tmp_path / "plain", name, settings)
    assert "was divided" not in output and "different batches" not in output
    assert checkpoints(tmp_path) == checkpoints(plain)
    for entry, expected in zip(read_result(tmp_path)[1], read_result(plain)[1], strict=True):
        assert entry.keys() == expected.keys()
        assert all(entry.get(key) == expected.get(key) for key in ("step", "learning_rate", "num_tokens"))
        assert entry.get("eval_loss", 0) == pytest.approx(expected.get("eval_loss", 0), rel=0.05, abs=0.01)


@slow
def test_only_one_worker_pushes_to_the_hub(tmp_path):
    train(tmp_path, "vit", {"push_to_hub": True}, *TWO)

    requests = (tmp_path / "pushed").read_text().split()
    assert len(requests) > 1 and len(set(requests)) == 1


@slow
def test_an_overflow_of_the_loss_scale_loses_no_step(tmp_path):
    train(tmp_path, "Focal", {"loss_scale": 2.0**70}, *TWO)

    assert_same_result(tmp_path, run_plain(tmp_path / "plain", "Focal", {}))


@slow
def test_resume_from_checkpoint_matches_the_plain_run(tmp_path):
    settings = {"save_strategy": "steps", "save_steps": 2}
    settings["resume"] = str(run_plain(tmp_path / "first", "mlm", settings) / "out/checkpoint-2")

    train(tmp_path, "mlm", settings, *TWO)

    assert_same_result(tmp_path, run_plain(tmp_path / "plain", "mlm", settings))


@long
def test_micro_batches_shrink_after_running_out_of_memory(tmp_path):
    output = train(prepare(tmp_path, memory=3), "mlm", {})

    assert "ran out of memory" in output
    assert_same_result(tmp_path, run_plain(tmp_path / "plain", "mlm", {}))


@slow
def test_a_coupled_loss_is_not_split_to_save_memory(tmp_path):
    assert "cannot be split further" in train(prepare(tmp_path, memory=4), "Contrastive", {}, code=1)


@pytest.mark.parametrize(
    ("name", "settings", "message"),
    [
        case("vit", "DeepSpeed", mark=long, deepspeed="zero.json"),
        case("vit", "FSDP", fsdp="full_shard"),
        case("grpo", "vLLM", use_vllm=True),
        case("vit", "cannot be a URL", output_dir="memory://bucket/out"),
        case("OwnUpdate", "steps an optimizer"),
    ],
)
def test_what_cannot_work_is_refused_by_name(tmp_path, name, settings, message):
    output = train(tmp_path, name, settings, code=2)

    assert message in output and "took step" not in output


@slow
def test_an_invited_script_that_trains_twice_is_refused_at_the_start(tmp_path):
    twice = SCRIPT.read_text().replace("trainer.train(resume)", "trainer.train(); trainer.train()")
    (tmp_path / SCRIPT.name).write_text(twice)

    output = train(tmp_path, "vit", {}, "--invite", "--listen", "127.0.0.1:0", code=2)

    assert "A second call of `train()`" in output and "took step" not in output


@pytest.mark.parametrize("source", ["pass", "import torch; torch.optim.SGD([torch.ones(1)]).step(); print('updated')"])
def test_a_script_without_a_trainer_is_told_so(tmp_path, source):
    (tmp_path / SCRIPT.name).write_text(source)

    output = train(tmp_path, "", {}, code=2)

    assert "neither a transformers Trainer nor" in output and "updated" not in output


@pytest.mark.long
@pytest.mark.parametrize(
    ("addition", "is_managed"),
    [("HELP = 'See trainingkit.attach(model).'", True), ("def unused(): trainingkit.attach()", False)],
    ids=["string", "call"],
)
def test_a_trainer_beside_attach_is_managed_or_the_user_is_warned(tmp_path, addition, is_managed):
    (tmp_path / SCRIPT.name).write_text(f"{SCRIPT.read_text()}\n{addition}\n")

    output = train(tmp_path, "vit", {})

    assert any(tmp_path.glob("runs/*/snapshots/step-*")) == is_managed
    assert ("does not manage this Trainer" in output) != is_managed


@slow
def test_grpo_learns_as_fast_per_step(tmp_path):
    settings = {
        "max_steps": 40,
        "learning_rate": 0.02,
        "eval_strategy": "no",
        "per_device_train_batch_size": 32,
        "num_generations": 32,
    }
    train(tmp_path, "sampled-grpo", settings, *TWO)

    folders = tmp_path, run_plain(tmp_path / "plain", "sampled-grpo", settings)
    shared, plain = ([each["reward"] for each in read_result(folder)[1][:-1]] for folder in folders)
    assert plain[-1] > 2 * plain[0]
    assert statistics.fmean(shared) > 0.85 * statistics.fmean(plain)


class ScriptHosts(Hosts):
    """Hosts that each have their own folder and their own copy of the script."""

    def folder(self, host, **controls):
        return prepare(self.run(host).root.parents[1], **controls)

    def launch(self, host, *words, **env):
        self.start(
            host,
            *words,
            env={"CONTROL": str(self.folder(host)), "XDG_CACHE_HOME": str(self.folder(host) / "cache")} | env,
        )

    def invite(self, name, settings, *options):
        """Start host 0, which waits after its second step, and return the arguments that join it."""
        self.folder(0, hold=1, pace=0.05)
        self.launch(RELAY, "relay", "--listen", "127.0.0.1:0")
        invitation = self.expect(RELAY, INVITATION)[1]
        options += "--set", "membership.open_grace_s=20", "--invite", invitation
        self.launch(0, *TRAIN, *options, "--", name, json.dumps(settings))
        self.expect(0, "took step 2")
        return "join", invitation, "--allow-code"


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield ScriptHosts(tmp_path, stack)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        case("dpo", mark=long),
        case("sft", seeded=False),
        case("reward"),
        case("vit"),
        case("grpo", num_iterations=3),
        case("mlm"),
        case("stream", **ACCUMULATE),
        case("mlm", **BEST),
    ],
)
def test_three_unequal_hosts_with_a_late_join_and_a_kill_of_the_first(hosts, tmp_path, name, settings):
    settings = settings | {"max_steps": 60}
    join = hosts.invite(name, settings)
    for host, pace in ((1, 0.03), (2, 0.08)):
        hosts.folder(host, pace=pace)
        hosts.launch(host, *join)
    for host in (1, 2):
        hosts.expect(host, "The script is ready")
    (hosts.folder(0) / "hold").unlink()
    for host in (1, 2):
        hosts.expect(host, r"(?s)(took step.*?){4}")
    hosts.signal(0, signal.SIGKILL)
    for host in (1, 2):
        hosts.folder(host, pace=0)
    hosts.finish(0, 1, 2)

    plain = run_plain(tmp_path / "plain", name, settings | {"seeded": True})
    for host in (1, 2):
        assert_same_result(hosts.folder(host), plain, lost_step=True)
        assert list(hosts.folder(host).rglob("out/*model.safetensors"))
        assert all(list(each.glob("*model.safetensors")) for each in hosts.folder(host).rglob("out/checkpoint-*"))
        assert "different batches" not in hosts.commands[host].stdout()
        if name == "dpo":  # The savings were checked before the admission, which sets the step.
            assert passes(hosts.folder(host))[0][0][0] == 0
    assert not (hosts.folder(0) / "result.pt").exists()
    assert sum("60" in path.read_text().split() for path in tmp_path.glob("h*/tracked")) == 1


AWAIT_JOINER = """
import time
from trainingkit.trainer.kit import Kit

def start_once_the_joiner_is_known(kit, *arguments, start=Kit._start):
    while kit.session.joins is None and not kit.session.expects_joiner():
        time.sleep(0.02)
    start(kit, *arguments)

Kit._start = start_once_the_joiner_is_known
"""
"""Delays the first host, whose tiny model could be ready before its launcher has polled the joiner."""


@pytest.mark.parametrize(("name", "settings"), [case("dpo"), case("mlm")])
def test_a_host_that_joins_before_the_first_step_leaves_the_plain_result(hosts, tmp_path, name, settings):
    hosts.launch(RELAY, "relay", "--listen", "127.0.0.1:0")
    invitation = hosts.expect(RELAY, INVITATION)[1]
    for host in (0, 1):
        (hosts.folder(host) / SCRIPT.name).write_text(AWAIT_JOINER + SCRIPT.read_text())
    hosts.launch(1, "join", invitation, "--allow-code")
    hosts.launch(0, *TRAIN, "--invite", invitation, "--", name, json.dumps(settings))
    hosts.finish(0, 0, 1)

    assert "2 workers continue after step 0" in hosts.commands[0].stdout()
    plain = run_plain(tmp_path / "plain", name, settings)
    for host in (0, 1):
        assert_same_result(hosts.folder(host), plain)
        assert "different batches" not in hosts.commands[host].stdout()


@slow
def test_a_host_joins_a_qlora_script_with_the_default_codec(hosts):
    join = hosts.invite("qlora", QLORA | {"max_steps": 60}, "--set", "sync.codec=auto")
    hosts.launch(1, *join)
    hosts.expect(1, "The script is ready")
    (hosts.folder(0) / "hold").unlink()
    hosts.expect(1, "took step")
    hosts.folder(0, pace=0)
    hosts.finish(0, 0, 1)

    (first, log), (second, _) = (read_result(hosts.folder(host)) for host in (0, 1))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert log[-2]["loss"] < log[0]["loss"]


@slow
def test_a_very_slow_host_gets_no_samples_but_the_result(hosts, tmp_path):
    settings = {"max_steps": 120} | BEST
    join = hosts.invite("mlm", settings)
    hosts.folder(1, pace=VERY_SLOW_PACE)
    hosts.launch(1, *join)
    hosts.expect(1, "The script is ready")
    (hosts.folder(0) / "hold").unlink()
    hosts.expect(1, "took step")
    hosts.folder(0, pace=0.005)
    hosts.finish(0, 0, 1)

    assert "is a spare" in hosts.commands[0].stdout()
    assert len({step for step, _ in passes(hosts.folder(1))[0]}) <= 3
    assert_same_result(hosts.folder(1), run_plain(tmp_path / "plain", "mlm", settings))


@slow
def test_status_shows_shares_and_a_spare_whose_finally_clause_saves_no_model(hosts):
    saving = "try: trainer.train()\n        finally: trainer.save_model(); trainer.model.save_pretrained('out')"
    (hosts.folder(0) / SCRIPT.name).write_text(SCRIPT.read_text().replace("trainer.train(resume)", saving))
    join = hosts.invite("mlm", {"max_steps": 10_000, "save_strategy": "no"})
    hosts.folder(1, pace=VERY_SLOW_PACE)
    hosts.launch(1, *join)
    (hosts.folder(0) / "hold").unlink()
    hosts.expect(1, "is a spare")
    until(lambda: "is a spare" in read_status(hosts.run(1)).message, deadline_s=DEADLINE_S, what="the spare's status")
    status = read_status(hosts.run(1))
    assert status.state == "waiting" and [each.share for each in status.host_shares[:2]] == [1.0, 0.0]
    assert status.diagnosis is not None and "batch.global" not in status.diagnosis.advice

    for host in (1, 0):
        hosts.commands[host].process.send_signal(signal.SIGTERM)
        hosts.finish(75, host)
        assert "model is not saved" in hosts.commands[host].stdout()
        assert not list(hosts.folder(host).rglob("out/model.safetensors"))


@slow
def test_a_host_with_other_data_is_refused_and_one_that_leaves_saves_no_model(hosts, tmp_path):
    join = hosts.invite("mlm", {"max_steps": 90})
    hosts.launch(1, *join, ROWS="20")
    hosts.folder(2, pace=0.05)
    hosts.launch(2, *join)
    for host in (1, 2):
        hosts.expect(host, "The script is ready")
    (hosts.folder(0) / "hold").unlink()
    hosts.finish(2, 1)
    hosts.expect(2, "took step")
    hosts.commands[2].process.send_signal(signal.SIGTERM)
    hosts.finish(75, 2)
    hosts.folder(0, pace=0)
    hosts.finish(0, 0)

    assert "differ in train_dataset" in hosts.commands[1].stderr()
    assert not list(hosts.folder(2).rglob("out/model.safetensors"))
    assert_same_result(hosts.folder(0), run_plain(tmp_path / "plain", "mlm", {"max_steps": 90}))


@pytest.mark.parametrize(
    "options", [pytest.param((), marks=long), pytest.param(("--invite", "--listen", "127.0.0.1:0"), marks=slow)]
)
def test_a_refused_setting_does_not_affect_the_next_resume(tmp_path, options):
    train(tmp_path, "mlm", {"max_steps": 2})

    refused = finish(start_cli(["resume", "runs/job", "--set", "run.steps=4", *options], cwd=tmp_path), 2)
    assert "takes this setting from its TrainingArguments" in refused and "keeps its previous" in refused
    assert "took step" not in finish(start_cli(["resume", "runs/job"], cwd=tmp_path))
    assert "max_steps has changed" in train(tmp_path, "mlm", {"max_steps": 4}, "--resume", *options, code=2)
    assert "took step" not in finish(start_cli(["resume", "runs/job"], cwd=tmp_path))


@pytest.mark.parametrize(("name", "settings"), [case("sft"), case("mlm", dataloader_num_workers=1)])
def test_a_stopped_run_resumes_to_the_plain_result(hosts, tmp_path, name, settings):
    settings = settings | {"per_device_train_batch_size": 4}
    folder = hosts.folder(0, hold=1)
    hosts.launch(0, *TRAIN, "--", name, json.dumps(settings))
    hosts.expect(0, "took step 2")
    hosts.commands[0].process.send_signal(signal.SIGTERM)
    (folder / "hold").unlink()
    hosts.finish(75, 0)
    assert not (folder / "result.pt").exists()

    assert "took step 2." not in train(folder, name, settings, "--resume")
    assert_same_result(folder, run_plain(tmp_path / "plain", name, settings))
    assert "took step" not in train(folder, name, settings, "--resume")
    assert_same_result(folder, tmp_path / "plain")
    stored = Reader(published_paths(hosts.run(0).snapshots)[-1]).specs
    assert name != "sft" or all("lora_" in each for each in stored if each.startswith("model/"))


@slow
@pytest.mark.parametrize("fault", ["nan", "1e6"])
def test_a_loss_spike_is_applied_and_a_faulty_host_is_excluded(hosts, tmp_path, fault):
    settings = {"max_steps": 64}
    join = hosts.invite("Spiking", settings, "--set", "balance=off")
    hosts.launch(1, *join, FAULT=fault)
    hosts.expect(1, "The script is ready")
    (hosts.folder(0) / "hold").unlink()
    hosts.expect(1, "took step")
    hosts.folder(0, pace=0)
    hosts.finish(0, 0)

    assert "took step 50" in hosts.commands[1].stdout() and "its gradients alone" in hosts.commands[0].stdout()
    assert_same_result(hosts.folder(0), run_plain(tmp_path / "plain", "Spiking", settings), lost_step=True)


@slow
def test_a_host_with_another_reference_model_is_refused(hosts):
    join = hosts.invite("full-dpo", {"max_steps": 10_000})
    hosts.folder(1, shift=0.02)
    hosts.launch(1, *join)
    (hosts.folder(0) / "hold").unlink()
    hosts.finish(2, 1)

    assert "differ in ref_model" in hosts.commands[1].stderr()
