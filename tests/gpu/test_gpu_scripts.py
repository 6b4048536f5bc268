"""A Trainer script that works on its GPU also works under `trainingkit train`, alone and when a host joins."""

import contextlib
import json
import sys

import pytest

from ranks.cli import start_cli
from support.elastic_runs import DEADLINE_S, Hosts

pytestmark = pytest.mark.gpu(1, simulated=True)
T4 = {"SIMULATED_CUDA_CAPABILITY": "7.5"}
START = """
import json, os, random, time
import torch, transformers
from torch.nn.utils.rnn import pad_sequence

def llama(hidden=64, layers=2):
    transformers.set_seed(0)
    sizes = dict(hidden_size=hidden, intermediate_size=4 * hidden, num_hidden_layers=layers)
    config = transformers.LlamaConfig(vocab_size=64, num_attention_heads=4, num_key_value_heads=1, **sizes)
    return transformers.LlamaForCausalLM(config)

def collate(rows):
    ids = pad_sequence([torch.tensor(row["input_ids"]) for row in rows], batch_first=True)
    return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": ids.masked_fill(ids == 0, -100)}

class Steps(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print("took step", state.global_step, flush=True)
        time.sleep(0.2)  # A GPU would leave the CPU to the joining host.
        control.should_training_stop |= os.path.exists("enough")

def train(model, lengths=(8, 16), **settings):
    rows = [{"input_ids": random.choices(range(1, 64), k=lengths[number % 2])} for number in range(200)]
    usual = dict(max_steps=10_000, per_device_train_batch_size=2, save_strategy="no", disable_tqdm=True)
    args = transformers.TrainingArguments("out", train_sampling_strategy="sequential", **usual | settings)
    transformers.Trainer(model, args, collate, rows, callbacks=[Steps()]).train()
    with open("result.json", "w") as file:
        json.dump({"peak": torch.cuda.max_memory_allocated(), "cudnn": torch.backends.cuda.cudnn_sdp_enabled()}, file)
"""
OVERFLOWS_FP16 = """
model = llama()
for layer in (model.model.layers[0].mlp.up_proj, model.model.layers[0].mlp.down_proj):
    layer.weight.data *= 20_000
has_bf16 = torch.cuda.is_bf16_supported(including_emulation=False)
train(model, bf16=has_bf16, fp16=not has_bf16)
"""


def run(folder, script, env, *, plain=False):
    (folder / "script.py").write_text(START + script)
    if plain:
        return start_cli([], cwd=folder, env=env, command=(sys.executable, "script.py")).wait(DEADLINE_S)
    return start_cli(["train", "script.py"], cwd=folder, env=env).wait(DEADLINE_S)


def measure(folder, script, env, **options):
    done = run(folder, script, env, **options)
    assert done.code == 0, done.stdout + done.stderr
    return json.loads((folder / "result.json").read_text())


@contextlib.contextmanager
def joining(folder, script, first_gpu, second_gpu, *options):
    """Let a second host try to join, and check afterward that the first one finishes."""
    (folder / "h0").mkdir()
    (folder / "h0/script.py").write_text(START + script)
    with contextlib.ExitStack() as stack:
        hosts = Hosts(folder, stack)
        hosts.start(0, "train", "script.py", "--invite", "--listen", "127.0.0.1:0", *options, env=first_gpu)
        hosts.start(1, "join", hosts.expect(0, r"trainingkit join (\S+)\s")[1], "--allow-code", env=second_gpu)
        yield hosts
        (folder / "h0/enough").touch()
        hosts.finish(0, 0)


@pytest.mark.slow
def test_unpadding_selects_no_quadratic_attention_on_a_t4(tmp_path):
    script = "train(llama(128), lengths=(700, 1000), fp16=True, max_steps=2)"
    assert measure(tmp_path, script, T4)["peak"] <= 1.05 * measure(tmp_path, script, T4, plain=True)["peak"]


@pytest.mark.slow
@pytest.mark.parametrize(("lengths", "keeps_cudnn"), [((8, 16), False), ((16, 16), True)])
def test_cudnn_attention_is_disabled_only_if_unpadding_varies_the_shapes(tmp_path, lengths, keeps_cudnn):
    script = f"train(llama(), lengths={lengths}, bf16=True, max_steps=2)"
    assert measure(tmp_path, script, {"SIMULATED_CUDA_CAPABILITY": "9.0"})["cudnn"] == keeps_cudnn


def test_fp16_weights_with_loss_scaling_are_refused(tmp_path):
    done = run(tmp_path, "train(llama().half(), fp16=True, max_steps=2)", T4)
    assert done.code == 2 and "dtype=torch.float32" in done.stdout + done.stderr


@pytest.mark.parametrize("codec", [pytest.param("auto", marks=pytest.mark.slow), "all|int4(block=64)"])
def test_a_nearly_full_gpu_admits_a_host_if_the_script_accumulates(tmp_path, codec):
    gpu = {"SIMULATED_CUDA_MEMORY": "66000000"}  # Weights, gradients and moments take 61 MB.
    script = "train(llama(256, 4), per_device_train_batch_size=1, gradient_accumulation_steps=2)"
    with joining(tmp_path, script, gpu, {}, "--set", f"sync.codec={codec}") as hosts:
        hosts.expect(1, r"(?s)(took step.*?){4}")


def test_a_gpu_without_room_for_buckets_turns_a_host_away(tmp_path):
    with joining(tmp_path, "train(llama(256, 4))", {"SIMULATED_CUDA_MEMORY": "66000000"}, {}) as hosts:
        hosts.finish(2, 1)
        assert "twice the gradient_accumulation_steps" in hosts.commands[1].stderr()


@pytest.mark.slow
def test_a_t4_that_overflows_fp16_is_told_so(tmp_path):
    with joining(tmp_path, OVERFLOWS_FP16, {"SIMULATED_CUDA_CAPABILITY": "8.9"}, T4) as hosts:
        done = hosts.commands[1].wait(DEADLINE_S)
        assert "fp16" in done.stderr.partition("error:")[2], hosts.output()
