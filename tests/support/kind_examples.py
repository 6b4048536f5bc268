"""A tiny example of each registered data source, model and task, for the contract tests.

Each function writes the files that it needs into `folder`. A new kind needs an entry in one of the three tables.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

Settings = dict[str, Any]
ROWS = 24


def write_text(folder: Path) -> Settings:
    (folder / "lines.txt").write_text("".join(f"line {number}\n" for number in range(1000, 1400)))
    return {"path": str(folder), "seq_len": 32, "validation_share": 0.2}


def write_hf_dataset(folder: Path) -> Settings:
    import datasets

    datasets.Dataset.from_dict({"text": [f"row {number}" for number in range(1000, 1400)]}).save_to_disk(folder)
    return {"path": str(folder), "text_column": "text", "seq_len": 32}


def write_idx_images(folder: Path) -> Settings:
    """Write random 4 x 4 images in two classes."""
    pixels = np.random.default_rng(0).integers(0, 256, (20, 4, 4), dtype=np.uint8)
    for name, values in (("images-idx3", pixels), ("labels-idx1", pixels[:, 0, 0] % 2)):
        head = bytes([0, 0, 8, values.ndim]) + np.array(values.shape, ">u4").tobytes()
        (folder / f"train-{name}-ubyte").write_bytes(head + values.tobytes())
    return {"path": str(folder), "validation_share": 0.2}


def write_data_function(folder: Path) -> Settings:
    (folder / "rows.py").write_text(
        "import numpy as np\n\n\ndef rows(count):\n"
        "    data = [{'x': np.full(3, number)} for number in range(count)]\n"
        "    return data[4:], data[:4]\n"
    )
    return {"ref": f"{folder / 'rows.py'}:rows", "args": {"count": 20}}


def write_token_folder(folder: Path) -> Settings:
    from trainingkit.data.text.build import BuildOptions, build_tokens

    write_text(folder)
    options = BuildOptions(train_bpe=260, validation_share=0.2)
    build_tokens(str(folder / "lines.txt"), folder / "tokens", options, lambda *_: None)
    return {"path": str(folder / "tokens"), "seq_len": 16}


SOURCE_EXAMPLES: dict[str, Callable[[Path], Settings]] = {
    "auto": write_text,
    "corpus": lambda folder: write_text(folder) | {"vocab_size": 260, "seq_len": 16},
    "hf": write_hf_dataset,
    "images": write_idx_images,
    "python": write_data_function,
    "stdlib": lambda _: {},
    "text": write_text,
    "tokens": write_token_folder,
}


def write_qwen_config(folder: Path) -> Settings:
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1}
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, **heads}
    (folder / "config.json").write_text(json.dumps({"model_type": "qwen2", **sizes}))
    return {"path": str(folder), "from_scratch": True}


def write_bigram_model(folder: Path) -> Settings:
    (folder / "pairs.py").write_text(
        "from torch import nn\n\n\nclass Pairs(nn.Module):\n"
        "    def __init__(self, info):\n"
        "        super().__init__()\n"
        "        self.next = nn.Embedding(info.vocab_size, info.vocab_size)\n\n"
        "    def forward(self, input_ids, labels):\n"
        "        return nn.functional.cross_entropy(self.next(input_ids[:, :-1]).mT, labels[:, 1:])\n"
    )
    return {"ref": f"{folder / 'pairs.py'}:Pairs"}


MODEL_EXAMPLES: dict[str, Callable[[Path], Settings]] = {
    "hf": write_qwen_config,
    "llama": lambda _: {"layers": 1, "hidden": 16, "feed_forward": 24, "heads": 2, "kv_heads": 1},
    "python": write_bigram_model,
}


def write_rows(row: Callable[[int, str], dict[str, Any]], folder: Path) -> Path:
    """Write `row(number, sentence)` as JSON Lines, for distinct sentences of varying length."""
    rows = (row(number, f"Parcel {number} is{' very' * (number % 5)} late.") for number in range(ROWS))
    path = folder / "rows.jsonl"
    path.write_text("".join(json.dumps(each) + "\n" for each in rows), encoding="utf-8")
    return path


def write_image_folders(folder: Path) -> Path:
    """Write random images of different sizes in two classes."""
    from PIL import Image

    generator = np.random.default_rng(0)
    for number in range(ROWS):
        path = folder / "pets" / ("cat", "dog")[number % 2] / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(generator.integers(0, 256, (20, 20 + number, 3), dtype=np.uint8)).save(path)
    return folder / "pets"


TASK_EXAMPLES: dict[str, Callable[[Path], Path]] = {
    "causal_lm": partial(write_rows, lambda _, text: {"text": text}),
    "image_classification": write_image_folders,
    "masked_lm": partial(write_rows, lambda _, text: {"text": text}),
    "seq2seq": partial(write_rows, lambda _, text: {"source": text, "target": text[7:]}),
    "sft": partial(write_rows, lambda number, text: {"prompt": f"Where is {number}?", "completion": text}),
    "text_classification": partial(
        write_rows, lambda number, text: {"text": text, "label": ("ok", "bad", "good")[number % 3]}
    ),
}
