"""The chat templates that TRL ships, each with a tiny tokenizer that has its control tokens."""

import importlib.util
import re
from pathlib import Path

import pytest

from support.pretrained import tiny_tokenizer
from trainingkit.tasks.chat_template import with_fixed_date

FOLDER = Path(importlib.util.find_spec("trl").origin).with_name("chat_templates")
REPRESENTATIVE = {"deepseek_r1_distill", "gemma4", "glm4moe", "gptoss", "llama3_1", "phi3", "qwen3", "qwen3_5_nothink"}
NAMES = [
    pytest.param(path.stem, marks=() if path.stem in REPRESENTATIVE else pytest.mark.slow)
    for path in sorted(FOLDER.glob("*.jinja"))
    if not path.stem.endswith("_training")
]
CONTROL = re.compile(r"<[|\uff5c][^<>\s]+>|<\w+\|>|<\w+_of_\w+>|</?assistant>|\[/?[A-Z_]{4,}\]")


def tokenizer_for(name: str):
    """Build a tiny tokenizer with the named chat template and its control tokens."""
    source = with_fixed_date((FOLDER / f"{name}.jinja").read_text(encoding="utf-8"))
    special = ["<BOS>", "<EOS>", *sorted(set(CONTROL.findall(source)))]
    return tiny_tokenizer(special, bos_token="<BOS>", eos_token="<EOS>", chat_template=source)
