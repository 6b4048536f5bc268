"""A script whose `device_map` spreads its model over the GPUs of one host."""

import pytest
import transformers

from ranks.cli import run_cli
from support.elastic_runs import DEADLINE_S

SCRIPT = """
import peft, transformers as hf
hf.modeling_utils.caching_allocator_warmup = lambda *_: None  # It assumes a GPU of over 1.2 GB.
model = hf.AutoModelForCausalLM.from_pretrained("model", device_map="auto")
args = hf.TrainingArguments("out", max_steps=2, per_device_train_batch_size=1, save_strategy="no")
rows = [{"input_ids": [3, 4, 5], "labels": [3, 4, 5]}] * 4
hf.Trainer(peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM")), args, train_dataset=rows).train()
print("TRAINED ON", sorted(set(model.hf_device_map.values())))
"""


@pytest.mark.slow
@pytest.mark.gpu(2, simulated=True)
@pytest.mark.parametrize("options", ["", "--invite --listen 127.0.0.1:0"])
def test_a_model_that_needs_both_gpus_restarts_with_one_worker(tmp_path, options):
    config = transformers.LlamaConfig(vocab_size=64, hidden_size=256, intermediate_size=1024, num_hidden_layers=11)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path / "model")
    (tmp_path / "spread.py").write_text(SCRIPT)
    env = {"SIMULATED_CUDA_MEMORY": "40000000", "USE_HUB_KERNELS": "0"}

    ended = run_cli(["train", "spread.py", *options.split()], cwd=tmp_path, env=env, deadline_s=DEADLINE_S, fresh=True)

    assert ended.code == 0, ended.stdout + ended.stderr
    assert "starts again with --workers 1" in ended.stdout and "TRAINED ON [0, 1]" in ended.stdout
