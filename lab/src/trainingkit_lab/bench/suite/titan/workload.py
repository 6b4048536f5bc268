"""The model, the text and the batches that both contenders of `bench titan` train on."""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.config.local_settings import as_overrides

TOKENIZER = "HuggingFaceTB/SmolLM2-135M"
LLAMA = {"model_type": "llama", "tie_word_embeddings": False, "rms_norm_eps": 1e-5, "rope_theta": 10000.0}
MODEL, TEXT, INPUTS = "config.json", "stdlib.txt", "inputs.pt"
STORED_BATCHES = 1000
"""The most steps that the plain loop can take."""


@dataclass(frozen=True)
class Workload:
    """A Llama and its batches.

    Attributes:
        batch: Sequences per step, over all ranks.
        steps: The length of the plain loop's run to the target loss.
        tokenizer: A name on the Hub, or "" to train one with `vocab_size` entries.
    """

    width: int
    layers: int
    vocab_size: int
    seq_len: int
    batch: int
    steps: int
    eval_samples: int
    tokenizer: str = ""

    @property
    def config(self) -> dict[str, Any]:
        """The model's configuration for transformers."""
        sizes = {"hidden_size": self.width, "intermediate_size": 3 * self.width, "num_hidden_layers": self.layers}
        return LLAMA | sizes | {"vocab_size": self.vocab_size, "num_attention_heads": 4, "num_key_value_heads": 2}


WORKLOADS = {
    "full": Workload(256, 8, 49152, seq_len=256, batch=16, steps=100, eval_samples=64, tokenizer=TOKENIZER),
    "tiny": Workload(64, 2, 512, seq_len=32, batch=8, steps=12, eval_samples=8),
}


class Inputs:
    """Writes a workload's files to `folder`. The plain loop gets the recipe's own initial weights and batches.

    The text is a single document, so both contenders attend causally to the whole sequence.

    Attributes:
        digest: Identifies the validation tokens, on which losses are compared.
    """

    def __init__(self, workload: Workload, folder: Path) -> None:
        import torch

        from trainingkit.config.recipe import load_recipe
        from trainingkit.data.batch import eval_batches
        from trainingkit.data.loader import Loader
        from trainingkit.models.deferred import materialize
        from trainingkit.trainer.setup.open_data import open_data
        from trainingkit.trainer.setup.prepare_model import build_initial_model
        from trainingkit_lab.bench.stdlib_text import write_stdlib_text

        self.workload = workload
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        (folder / MODEL).write_text(json.dumps(workload.config), encoding="utf-8")
        if not (folder / TEXT).exists():  # A newer file would be tokenized again.
            write_stdlib_text(folder / TEXT)
        recipe = load_recipe(
            "cluster", self._overrides({"model.path": str(folder / MODEL), "run.steps": workload.steps})
        )
        corpus = open_data(recipe)
        model = build_initial_model(recipe, corpus.info)
        materialize(model)
        weights = {name.removeprefix("model."): value for name, value in model.state_dict().items()}
        loader = Loader(corpus.train, workload.batch, recipe.run.seed, threads=0)
        train = torch.stack([batch["input_ids"] for batch in itertools.islice(loader, STORED_BATCHES)])
        validation = next(eval_batches(corpus.validation, workload.eval_samples, limit=workload.eval_samples))[
            "input_ids"
        ]
        torch.save({"weights": weights, "train": train, "validation": validation}, folder / INPUTS)
        self.parameters = sum(value.numel() for value in weights.values())
        self.digest = hashlib.sha256(validation.numpy().tobytes()).hexdigest()[:16]

    def recipe_arguments(self, settings: Mapping[str, Any]) -> list[str]:
        """Return the arguments of `trainingkit train` for this workload, with further settings."""
        return [
            "cluster",
            "--model",
            str(self.folder / MODEL),
            *(f"--set={each}" for each in self._overrides(settings)),
        ]

    def write_job(self, folder: Path, settings: Mapping[str, Any]) -> list[str]:
        """Describe a run of the plain loop in `folder`, and return the interpreter's arguments for it."""
        folder.mkdir(parents=True, exist_ok=True)
        job = {"config": self.workload.config, "inputs": str(self.folder / INPUTS), **settings}
        (folder / "job.json").write_text(json.dumps(job), encoding="utf-8")
        return [str(Path(__file__).with_name("plain_loop.py")), str(folder / "job.json")]

    def _overrides(self, settings: Mapping[str, Any]) -> list[str]:
        workload = self.workload
        own = {"data.path": str(self.folder / TEXT), "data.seq_len": workload.seq_len, "batch.global": workload.batch}
        own |= {"eval.samples": workload.eval_samples, "eval.every": 0}
        if workload.tokenizer:
            own["data.tokenizer"] = workload.tokenizer
        return list(as_overrides(own | dict(settings)))
