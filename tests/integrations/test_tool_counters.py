"""A ready-made tool's counters and log do not keep its Trainer's workers from computing side by side."""

import importlib
import json

import pytest
import torch
import transformers
from test_script_step import SCRIPT

from ranks.cli import run_cli
from trainingkit.integrations.unchanged.batches import MicroBatch
from trainingkit.integrations.unchanged.samples import Samples
from trainingkit.integrations.unchanged.script_pass import ScriptPass
from trainingkit.integrations.unchanged.tool_counters import find_counters

TOOL = """
import collections, torch, transformers

class Mean:
    def __init__(self):
        self.count = 0
    def update(self):
        self.count += 1

class Trainer(transformers.Trainer):
    def __init__(self, *arguments, **keywords):
        super().__init__(*arguments, **keywords)
        self.means = collections.defaultdict(Mean)
        self.queue = []
        self.weight = 1.0
    def compute_loss(self, model, inputs, *arguments, **keywords):
        self.means["accuracy"].update()
        self.state.tokens = getattr(self.state, "tokens", 0) + inputs["labels"].numel()
        loss = super().compute_loss(model, inputs, *arguments, **keywords)
        {use}
        return self.weight * loss
    def log(self, logs, *arguments):
        super().log(logs | dict(tokens=getattr(self.state, "tokens", 0)), *arguments)
"""
USES = {
    "threshold": "loss = loss * (2 if self.state.tokens > 5000 else 1)",
    "nested": "loss = loss * (2 if self.means['accuracy'].count > 100 else 1)",
    "gradient only": "loss = loss + self.state.tokens * (loss - loss.detach())",
    "schedule": "loss = loss / (self.state.tokens if self.state.global_step >= 100 else 1)",
    "buffer": "model.seen = model.seen + 1",
    "queue": "self.queue.append(1); loss = loss * (2 if len(self.queue) > 100 else 1)",
    "tuple as queue": "self.last = (*getattr(self, 'last', ()), 1); loss = loss * (2 if len(self.last) > 100 else 1)",
    "tuple set once": "self.start = getattr(self, 'start', (0, 0)); loss = loss * (2 if self.start[1] > 100 else 1)",
}


def install_tool(folder, name, use="pass", *, has_command=True):
    (folder / f"{name}.py").write_text(TOOL.format(use=use))
    information = folder / f"{name}-1.dist-info"
    information.mkdir()
    (information / "METADATA").write_text(f"Name: {name}\nVersion: 1\n")
    if has_command:
        (information / "entry_points.txt").write_text(f"[console_scripts]\n{name} = {name}:main\n")


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that installs a tool, and returns its pass with a micro-batch."""

    def load_tool(*arguments, **options):
        install_tool(tmp_path, tmp_path.name, *arguments, **options)
        monkeypatch.syspath_prepend(tmp_path)
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
        model = transformers.BertForMaskedLM(transformers.BertConfig(vocab_size=12, **sizes))
        args = transformers.TrainingArguments(str(tmp_path / "out"), use_cpu=True)
        trainer = importlib.import_module(tmp_path.name).Trainer(model, args)
        trainer.state.max_steps = 200
        model.register_buffer("seen", torch.zeros(()))
        tokens = torch.randint(1, 12, (2, 6))
        samples = Samples(trainer, MicroBatch({"input_ids": tokens, "labels": tokens}, None, 1))
        return ScriptPass(trainer, model, model), samples

    return load_tool


def test_counters_are_accepted_and_other_changes_are_still_found(load):
    script_pass, samples = load("torch.autograd.grad(loss, loss)")
    trainer = script_pass.trainer
    state = script_pass.state
    counters = find_counters(script_pass, samples)
    assert sorted(counters) == ["trainer/means", "trainer/state/tokens"]
    assert not trainer.means and not hasattr(trainer.state, "tokens")

    state.accept_counters(counters)
    for _ in range(2):
        state.back_up()
        script_pass.run(samples.batch)
        assert not state.find_changes()
    with state.preserving_counters():
        script_pass.run(samples.batch)
    assert trainer.state.tokens == 24
    assert list(state.state_dict()) == ["trainer/state/tokens"] and not state.unshared
    trainer.weight = 2.0
    assert state.find_changes() == ["trainer/weight"]


def test_integers_that_only_the_first_pass_sets_are_counters(load):
    script_pass, samples = load("self.start = getattr(self, 'start', (0, 0)); self.counted_state = self.state")
    assert {"trainer/start", "trainer/counted_state"} <= set(find_counters(script_pass, samples))


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_variable_that_will_affect_training_is_no_counter(load, use):
    script_pass, samples = load(use)
    assert find_counters(script_pass, samples) == []
    assert not script_pass.trainer.means and not script_pass.trainer.queue


def test_code_that_names_grad_in_a_string_keeps_the_guard(load):
    script_pass, _ = load("hasattr(torch.autograd, 'grad')")
    assert "grad" in script_pass.state.side_effect


def test_script_keeps_the_guard_on_its_own_counters(load):
    assert find_counters(*load(has_command=False)) == []


@pytest.mark.long
@pytest.mark.usefixtures("preloaded_trainer")
def test_streaming_workers_share_the_steps_of_a_tool_that_counts_and_logs(tmp_path):
    install_tool(tmp_path, "counting_tool")
    changes = "settings |= dict(max_steps=12, logging_steps=1, per_device_train_batch_size=2)\n"
    changes += "settings['gradient_accumulation_steps'] = 2\nimport counting_tool"
    script = SCRIPT.format(changes=changes).replace("hf.Trainer(", "counting_tool.Trainer(")
    (tmp_path / "script.py").write_text(script)
    options = ["--workers", "2", "--set", "sync.codec=stream(4, tau=3)|none", "--set", "balance=[1, 1]"]
    finished = run_cli(["train", "script.py", *options], cwd=tmp_path)

    assert finished.code == 0, finished.stderr
    assert len(json.loads((tmp_path / "result.json").read_text())) == 12
    assert "each worker keeps its own" in finished.stdout
    assert "computes alone" not in finished.stdout and "waits for two round trips" not in finished.stdout
    assert "'tokens': 144" in finished.stdout  # half of all tokens


@pytest.mark.long
@pytest.mark.usefixtures("preloaded_trainer")
def test_save_that_a_late_log_entry_requests_is_served_by_all_workers_in_a_later_step(tmp_path):
    install_tool(tmp_path, "saving_tool")
    with (tmp_path / "saving_tool.py").open("a") as tool:
        tool.write("        self.control.should_save = self.state.global_step == 4\n")
    changes = "settings |= dict(max_steps=14, logging_steps=1, per_device_train_batch_size=2, save_strategy='no')\n"
    changes += "settings['gradient_accumulation_steps'] = 2\nrows *= 10\nimport saving_tool"  # No epoch ends.
    (tmp_path / "script.py").write_text(SCRIPT.format(changes=changes).replace("hf.Trainer(", "saving_tool.Trainer("))
    options = ["--workers", "2", "--set", "sync.codec=stream(4, tau=3)|none", "--set", "balance=[1, 1]"]
    finished = run_cli(["train", "script.py", *options], cwd=tmp_path)

    assert finished.code == 0, finished.stderr
    (checkpoint,) = {path.name for path in tmp_path.rglob("checkpoint-*")}
    assert int(checkpoint.removeprefix("checkpoint-")) > 4
