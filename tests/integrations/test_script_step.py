"""A Trainer script takes its steps through the same function as a recipe, and gets the same safeguards."""

import json
import re
import sys
import traceback
from pathlib import Path

import pytest
import torch

import trainingkit
from ranks.cli import run_cli
from trainingkit.trainer.memory.fitting import FIRST_WAIT

pytestmark = pytest.mark.usefixtures("preloaded_trainer")
MAX_FRAMES = 8
SCRIPT = """
import json, pathlib, traceback, torch, transformers as hf

hf.set_seed(0)
sizes = dict(vocab_size=12, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
model = hf.BertForMaskedLM(hf.BertConfig(**sizes, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0))
rows = [dict(input_ids=each, labels=each.clone()) for each in torch.randint(1, 12, (8, 6))]
settings = dict(max_steps=4, logging_steps=2, use_cpu=True, disable_tqdm=True)
callbacks = []
result = None
{changes}
trainer = hf.Trainer(model, hf.TrainingArguments("out", **settings), train_dataset=rows, callbacks=callbacks)
trainer.train()
pathlib.Path("result.json").write_text(json.dumps(result or [each["loss"] for each in trainer.state.log_history[:-1]]))
"""


def run(folder, changes, *options, plain=False):
    """Return the script's result and its output."""
    (folder / "script.py").write_text(SCRIPT.format(changes=changes))
    if plain:
        finished = run_cli([], cwd=folder, command=(sys.executable, "script.py"))
    else:
        finished = run_cli(["train", "script.py", "--set", "sync.codec=none", *options], cwd=folder)
    assert finished.code == 0, finished.stderr
    return json.loads((folder / "result.json").read_text()), finished.stdout


def own_files(paths):
    package = Path(trainingkit.__file__).parent
    return [str(Path(path).relative_to(package)) for path in paths if Path(path).is_relative_to(package)]


def test_a_loss_function_reaches_backward_in_few_frames(tmp_path):
    model = torch.nn.Linear(2, 1)
    stack = []
    model.weight.register_hook(lambda _: stack.extend(frame.filename for frame in traceback.extract_stack()))
    config = {"run": {"folder": str(tmp_path), "device": "cpu"}}

    with trainingkit.attach(model, torch.optim.SGD(model.parameters()), config) as kit:
        kit.step(lambda model, batch: model(batch).mean(), torch.ones(3, 2))

    files = own_files(stack)
    assert "trainer/loop/step.py" in files
    assert len(files) + 1 <= MAX_FRAMES  # A recipe's loop adds one.


@pytest.mark.long
def test_a_trainer_reaches_backward_in_few_frames(tmp_path):
    changes = """
def backward(loss, original=torch.Tensor.backward):
    global result
    if loss.item():  # The exchange signals DDP with a zero.
        result = [frame.filename for frame in traceback.extract_stack()]
    original(loss)
torch.Tensor.backward = backward
"""
    files = own_files(run(tmp_path, changes, "--workers", "2")[0])

    from_loop = files[files.index("integrations/unchanged/epochs.py") :]
    assert "trainer/loop/step.py" in from_loop
    assert len(from_loop) <= MAX_FRAMES


@pytest.mark.long
def test_the_last_backward_pass_exchanges_the_gradients_and_survives_a_lack_of_memory(tmp_path):
    changes = """
steps = []

def run_out_of_memory(_gradients):
    raise torch.OutOfMemoryError("CUDA out of memory.")

def backward(loss, original=torch.Tensor.backward):
    step = trainer.state.global_step + 1
    node = torch.autograd.graph.get_gradient_edge(model.bert.embeddings.LayerNorm.weight).node
    world = torch.distributed.group.WORLD  # `is_initialized` hides it from the script.
    rank = 0 if world is None else world.rank()
    fails = rank == 1 and step == 3 and step not in steps
    steps.append(step)
    with node.register_prehook(run_out_of_memory if fails else lambda _: None):
        original(loss)
    if rank == 0:
        print("backward pass in step", step)

torch.Tensor.backward = backward
rows[0]["labels"][:3] = -100
settings |= dict(per_device_train_batch_size=7, learning_rate=0.01, logging_steps=1, dataloader_drop_last=True)
"""
    losses, output = run(tmp_path, changes, "--workers", "2", "--set", "balance=off")

    assert losses == pytest.approx(run(tmp_path, changes, plain=True)[0], rel=1e-4)
    assert [output.count(f"backward pass in step {step}") for step in (2, 3, 4)] == [1, 2, 1]


@pytest.mark.long
def test_micro_batches_grow_again_after_a_passing_shortage(tmp_path):
    changes = f"""
def limit_memory(_model, _args, inputs):
    if trainer.state.global_step == 1 and len(inputs["input_ids"]) > 4:
        raise torch.OutOfMemoryError("CUDA out of memory.")
    print("step", trainer.state.global_step, "has", len(inputs["input_ids"]), "rows")
model.register_forward_pre_hook(limit_memory, with_kwargs=True)
settings["max_steps"] = {FIRST_WAIT + 2}
"""
    _, output = run(tmp_path, changes)

    assert f"step {FIRST_WAIT} has 4 rows" in output
    assert f"step {FIRST_WAIT + 1} has 8 rows" in output


@pytest.mark.long
def test_a_micro_batch_without_labels_is_logged_as_in_the_plain_run(tmp_path):
    changes = """
rows[0]["labels"].fill_(-100)
settings |= dict(per_device_train_batch_size=1, gradient_accumulation_steps=8)
"""
    losses, _ = run(tmp_path, changes, "--workers", "2")

    assert losses == pytest.approx(run(tmp_path, changes, plain=True)[0], rel=1e-4)


@pytest.mark.long
def test_spec_augment_does_not_prevent_splitting(tmp_path):
    changes = """
convolutions = dict(conv_dim=(8, 8), conv_stride=(8, 8), conv_kernel=(8, 8))
model = hf.Wav2Vec2ForCTC(hf.Wav2Vec2Config(**sizes, **convolutions, ctc_loss_reduction="mean"))
rows = [dict(input_values=torch.randn(4000), labels=torch.randint(1, 12, (5,))) for _ in range(8)]
model.register_forward_pre_hook(lambda _, __, inputs: print(len(inputs["labels"]), "rows"), with_kwargs=True)
"""
    _, output = run(tmp_path, changes, "--workers", "2", "--set", "balance=off")

    assert "stay whole" not in output
    assert "4 rows" in output


@pytest.mark.long
def test_state_that_cannot_be_tracked_is_announced(tmp_path):
    changes = """
passes = bytearray()
def scale_by_age(_module, _inputs, output):
    passes.append(0)
    return output * len(passes)
model.cls.register_forward_hook(scale_by_age)
"""
    _, output = run(tmp_path, changes, "--workers", "2")

    assert "two equal passes gave different losses" in output
    assert "the first worker computes alone" in output


@pytest.mark.long
def test_a_guarded_callback_writes_once_on_two_workers(tmp_path):
    changes = """
class Writer(hf.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            with open("steps.txt", "a") as file:
                print(state.global_step, file=file)
callbacks = [Writer()]
"""
    _, output = run(tmp_path, changes, "--workers", "2")

    assert (tmp_path / "steps.txt").read_text().split() == ["1", "2", "3", "4"]
    assert output.count("'grad_norm'") == 2


SEPARATE_HOSTS = """
import os
from trainingkit.sync.auto import link_probe

link_probe.host_key = lambda: str(os.getpid())
settings["max_steps"] = 10
"""


def test_auto_measures_the_steps_of_a_trainer_and_reports_its_choice(tmp_path):
    _, output = run(tmp_path, SEPARATE_HOSTS, "--workers", "2", "--set", "sync.codec=auto")

    assert re.search(r"Compression (off|level \S+): .* a step computes for", output)
    assert re.search(r"Expect [\d.]+ times the speed of the fastest host", output)
