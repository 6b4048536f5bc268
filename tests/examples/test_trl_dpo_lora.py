"""The TRL example tunes a tiny local model under torchrun, and its last checkpoint holds the trained adapter."""

import json
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers

from ranks.cli import run_cli

EXAMPLES = Path(__file__).parents[2] / "examples"
WORDS = {word: index for index, word in enumerate(["<pad>", "<unk>", "<eos>", "answer", "yes", "no"])}


def preference_for_yes(model):
    """Return the logit of "yes" minus that of "no" after the token "answer"."""
    logits = model(torch.tensor([[WORDS["answer"]]])).logits[0, -1]
    return (logits[WORDS["yes"]] - logits[WORDS["no"]]).item()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_last_checkpoint_includes_steps_after_the_last_round(tmp_path):
    from peft import PeftModel
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.WordLevel(WORDS, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    wrapped = PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="<pad>", eos_token="<eos>")
    wrapped.save_pretrained(tmp_path / "base")
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 512, "num_hidden_layers": 1, "num_attention_heads": 2}
    base = LlamaForCausalLM(LlamaConfig(vocab_size=len(WORDS), **sizes))
    base.save_pretrained(tmp_path / "base")
    pairs = [{"prompt": "answer" + " answer" * (row % 3), "chosen": " yes", "rejected": " no"} for row in range(16)]
    (tmp_path / "pairs.jsonl").write_text("\n".join(map(json.dumps, pairs)))

    done = run_cli(
        [str(EXAMPLES / "trl_dpo_lora.py"), "base", "pairs.jsonl", "out", "--steps", "3", "--lr", "0.01"],
        cwd=tmp_path,
        command=(sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"),
        env={"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "cache")},
        deadline_s=280,
    )
    assert done.code == 0, done.stderr
    checkpoint, name = tmp_path / "out" / "checkpoint-3", "adapter_model.safetensors"
    torch.testing.assert_close(load_file(checkpoint / name), load_file(tmp_path / "out" / name), rtol=0, atol=0)
    before = preference_for_yes(base)
    assert preference_for_yes(PeftModel.from_pretrained(base, checkpoint)) > before + 0.1
