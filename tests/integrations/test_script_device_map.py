"""A script whose `device_map` spreads its model over the GPUs of one host."""

import contextlib
import re

import pytest
import transformers

from ranks import until
from ranks.cli import run_cli, start_cli
from support.elastic_runs import DEADLINE_S
from support.open_runs import INVITATION

SCRIPT = """
import peft, transformers as hf
hf.modeling_utils.caching_allocator_warmup = lambda *_: None  # It assumes a GPU of over 1.2 GB.
model = hf.AutoModelForCausalLM.from_pretrained("model", device_map="auto")
args = hf.TrainingArguments("out", max_steps=2, per_device_train_batch_size=2, save_strategy="no")
rows = [{"input_ids": [3, 4, 5], "labels": [3, 4, 5]}] * 4
hf.Trainer(peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM")), args, train_dataset=rows).train()
print("TRAINED ON", sorted(set(model.hf_device_map.values())))
"""


WAIT_FOR_JOINER = """
import pathlib, time
def on_step_end(self, args, state, control, **_):
    if pathlib.Path.cwd().name == "work":
        pathlib.Path(f"joined-{state.global_step}").touch()
    control.should_training_stop = len(list(pathlib.Path().glob("second/work/joined-*"))) > 2
    time.sleep(0.5)
hf.TrainerCallback.on_step_end = on_step_end
"""
TWO_SMALL_GPUS = {"SIMULATED_CUDA_MEMORY": "40000000", "USE_HUB_KERNELS": "0"}


@pytest.fixture(autouse=True)
def model(tmp_path):
    config = transformers.LlamaConfig(vocab_size=64, hidden_size=256, intermediate_size=1024, num_hidden_layers=11)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path / "model")


@pytest.mark.slow
@pytest.mark.gpu(2, simulated=True)
@pytest.mark.parametrize("options", ["", "--invite --listen 127.0.0.1:0"])
def test_a_model_that_needs_both_gpus_restarts_with_one_worker(tmp_path, options):
    (tmp_path / "spread.py").write_text(SCRIPT)

    ended = run_cli(
        ["train", "spread.py", *options.split()], cwd=tmp_path, env=TWO_SMALL_GPUS, deadline_s=DEADLINE_S, fresh=True
    )

    assert ended.code == 0, ended.stdout + ended.stderr
    assert "starts again with --workers 1" in ended.stdout and "TRAINED ON [0, 1]" in ended.stdout


@pytest.mark.slow
@pytest.mark.gpu(2, simulated=True)
def test_advice_in_the_refusal_of_fsdp_trains_the_model(tmp_path):
    def train(script):
        (tmp_path / "spread.py").write_text(script)
        words = ["train", "spread.py", "--workers", "1"]
        ended = run_cli(words, cwd=tmp_path, env=TWO_SMALL_GPUS, deadline_s=DEADLINE_S, fresh=True)
        return ended.stdout + ended.stderr

    whole = SCRIPT.replace(', device_map="auto"', "")
    refusal = train(whole.replace("max_steps=2", 'max_steps=2, fsdp="full_shard"'))
    argument = re.search(r"Remove `fsdp`.* pass (\S+) to from_pretrained", refusal)[1]
    assert "TRAINED ON [0, 1]" in train(whole.replace('"model"', f'"model", {argument}'))


@pytest.mark.slow
@pytest.mark.gpu(2, simulated=True)
def test_hosts_compress_the_gradients_of_two_gpus_without_stream_hazards(tmp_path):
    script = SCRIPT.replace("max_steps=2", "max_steps=1000, disable_tqdm=True")
    (tmp_path / "spread.py").write_text(script.replace("rows = ", f"{WAIT_FOR_JOINER}rows = "))
    with contextlib.ExitStack() as stack:

        def start(words):
            command = start_cli([*words.split(), "--workers", "1"], cwd=tmp_path, env=TWO_SMALL_GPUS, fresh=True)
            stack.callback(command.kill)
            return command

        settings = "--set sync.codec=all|int4(block=64) --set balance=off"
        first = start(f"train spread.py --invite --listen 127.0.0.1:0 --share model {settings}")
        until(lambda: re.search(INVITATION, first.stdout()), deadline_s=DEADLINE_S, what="the invitation")
        second = start(f"join {re.search(INVITATION, first.stdout())[1]} --allow-code --folder second")

        for command in (second, first):
            ended = command.wait(DEADLINE_S)
            assert ended.code == 0 and "TRAINED ON [0, 1]" in ended.stdout, ended.stdout + ended.stderr
