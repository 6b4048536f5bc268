"""Prepare what all contenders share: the default chats, the recipe's batches, their useful FLOPs, and the machine."""

from __future__ import annotations

import ast
import bisect
import contextlib
import json
import os
import random
import re
import sysconfig
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
import xxhash

from trainingkit.cluster.machine import has_fast_bf16, threads_per_worker
from trainingkit.cluster.probe.compute import fastest
from trainingkit.config.recipe import Recipe, load_recipe, source_overrides
from trainingkit.core import hub
from trainingkit.core.errors import ConfigError
from trainingkit.data.contract import IGNORED, Source
from trainingkit.data.order import SampleOrder
from trainingkit.device import empty_cache, gpu_name, is_gpu, synchronize
from trainingkit.precision.compute import choose_compute
from trainingkit.trainer.setup.open_data import open_data

CHATS = 1000
ANSWER_TOKENS = {0: 1, 0.1: 11, 0.2: 19, 0.3: 33, 0.4: 64, 0.5: 106, 0.6: 160, 0.7: 217, 0.8: 288, 0.9: 359}
ANSWER_TOKENS |= {0.97: 443, 1: 594}
"""Quantiles of the answers' lengths in LLaMA-Factory's 999 Alpaca demo chats, with SmolLM2's tokenizer."""
NO_ANSWERS = "eval.answers=0"
"""The rivals generate no text after training."""
CHARACTERS_PER_TOKEN = 3.9
MATMUL_SIDES = {"cpu": (1024, 2048), "cuda": (4096, 8192)}
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
RANK_VARIABLES = re.compile(r"(LOCAL_)?(RANK|WORLD_SIZE)$|MASTER_|TORCHELASTIC_|SLURM_|OMPI_|PMI_|TRAININGKIT_LAUNCH")


@contextlib.contextmanager
def open_chats(data: str | None) -> Iterator[str]:
    """Yield the user's chats, with an absolute path if they are local, or else a temporary file of default chats."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(data or Path(folder, "chats.jsonl"))
        if not data:
            write_default_chats(path)
        yield data if data and not path.exists() else str(path.absolute())


def write_default_chats(path: Path) -> None:
    """Write a chat dataset about standard library functions, with realistic answer lengths."""
    pool = sorted(_questions_and_answers(), key=lambda pair: len(pair[1]))
    count = min(CHATS, len(pool))
    wanted = np.interp((np.arange(count) + 0.5) / count, list(ANSWER_TOKENS), list(ANSWER_TOKENS.values()))
    lines = []
    for tokens in wanted:
        nearest = bisect.bisect_left(pool, tokens * CHARACTERS_PER_TOKEN, key=lambda pair: len(pair[1]))
        question, answer = pool.pop(min(nearest, len(pool) - 1))
        messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        lines.append(json.dumps({"messages": messages}) + "\n")
    random.Random(0).shuffle(lines)
    path.write_text("".join(lines), encoding="utf-8")


def _questions_and_answers() -> Iterator[tuple[str, str]]:
    for file in sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py")):
        source = file.read_text(encoding="utf-8", errors="replace")
        lines = source.split("\n")
        for top in ast.parse(source).body:
            for node in top.body if isinstance(top, ast.ClassDef) else [top]:
                if isinstance(node, ast.FunctionDef) and (docstring := ast.get_docstring(node)):
                    name, summary = f"`{node.name}` in Python's `{file.stem}`", docstring.partition("\n")[0]
                    yield f"What does {name} do?", docstring
                    code = textwrap.dedent("\n".join(lines[node.lineno - 1 : node.end_lineno]))
                    yield f"Write {name}. {summary}", code


def read_rows(source: Source, indices: np.ndarray) -> list[dict[str, list[int]]]:
    """Return the `input_ids` and `labels` of some samples, as lists."""
    samples = [source.sample(int(index)) for index in indices]
    return [{key: sample[key].tolist() for key in ("input_ids", "labels")} for sample in samples]


@dataclass(frozen=True)
class Batches:
    """The samples of a run's steps, in order, each with `input_ids` and `labels`."""

    steps: list[list[dict[str, list[int]]]]

    @classmethod
    def of_recipe(cls, recipe: Recipe, steps: int) -> Batches:
        """Return one worker's batches for the first `steps` steps of the recipe, and cache the tokenized data.

        Raises:
            ConfigError: If the data are not chats for a causal language model.
        """
        corpus, size = open_data(recipe), recipe.samples_per_step(1)
        task = " ".join(corpus.info.overview[:1])
        if "sft" not in task.split():
            raise ConfigError(
                "This benchmark trains a causal language model on chats.",
                field="--data",
                found=" ".join(task.split()) or "plain samples",
                expected="chats, or prompts with completions",
                next_step="Omit --data and --model to use the defaults, or see docs/guides/data.md for the formats.",
            )
        order = SampleOrder(len(corpus.train), recipe.run.seed).indices(0, steps * size)
        rows = read_rows(corpus.train, order)
        return cls([rows[start : start + size] for start in range(0, len(rows), size)])

    @property
    def tokens(self) -> list[int]:
        """The number of tokens in each step, without padding."""
        return [sum(len(sample["input_ids"]) for sample in step) for step in self.steps]

    @property
    def labeled(self) -> list[int]:
        """The number of tokens in each step that contribute to the loss."""
        return [sum(label != IGNORED for sample in step for label in sample["labels"][1:]) for step in self.steps]

    def useful_flops(self, model_folder: Path, *, lora: bool, int8_speedup: float = 1.0) -> list[float]:
        """Count each step's matmul FLOPs without padding, recomputation, unlabeled logits or the small adapters.

        A weight costs 2 FLOPs per token in the forward pass, 2 for the input's gradient and 2 for its own. Causal
        attention costs 6 * layers * hidden * length^2 per sample. For MoE models, this is an overestimate.

        Args:
            int8_speedup: Divides the FLOPs that LoRA can run in int8, which excludes the head's backward pass.
        """
        from transformers import AutoConfig, AutoModelForCausalLM

        config = AutoConfig.from_pretrained(model_folder, trust_remote_code=False)
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(config, trust_remote_code=False)
        head = model.get_output_embeddings().weight
        tables = {id(head), *(id(each.weight) for each in model.modules() if isinstance(each, torch.nn.Embedding))}
        weights = sum(each.numel() for each in model.parameters() if each.ndim > 1 and id(each) not in tables)
        text, per_weight = config.get_text_config(), 4 if lora else 6
        attention = 6 * text.num_hidden_layers * text.hidden_size
        return [
            per_weight * (weights * tokens + head.numel() * labeled)
            - (1 - 1 / int8_speedup) * (4 * weights * tokens + 2 * head.numel() * labeled)
            + attention * sum(len(sample["input_ids"]) ** 2 for sample in step)
            for step, tokens, labeled in zip(self.steps, self.tokens, self.labeled, strict=True)
        ]


@dataclass(frozen=True)
class Case:
    """A LoRA or full fine-tuning workload, with its recipe, overrides, batches and FLOPs per step."""

    name: str
    recipe: Recipe
    overrides: list[str]
    model_folder: Path
    batches: Batches
    flops: list[float]


def prepare_case(case: str, model: str, data: str, steps: int, *, settings: Sequence[str] = ("batch.size=4",)) -> Case:
    """Download the model, tokenize the data and bring the weights into the page cache. `settings` are overrides."""
    settings = [f"run.steps={steps}", NO_ANSWERS, *settings, *(["lora.rank=0"] if case == "full" else [])]
    section = load_recipe("finetune", source_overrides("finetune", model=model, data=data)).model_section()
    section.download()
    folder = section.pretrained_folder()
    assert folder is not None
    overrides = [*source_overrides("finetune", model=str(folder.absolute()), data=data), *settings]
    recipe = load_recipe("finetune", overrides)
    batches = Batches.of_recipe(recipe, steps)
    for weights in hub.matching_files(folder, hub.WEIGHT_FILES):  # so that the first launch does not wait for the disk
        with weights.open("rb") as file:
            while file.read(1 << 24):
                pass
    return Case(case, recipe, overrides, folder, batches, batches.useful_flops(folder, lora=case == "lora"))


@dataclass(frozen=True)
class Machine:
    """The device, precision, thread count and environment that all contenders use."""

    device: torch.device
    on_gpu: bool
    compute: str
    threads: int
    peak_flops: float
    environment: dict[str, str] = field(repr=False)

    @property
    def settings(self) -> dict[str, str | bool]:
        """The recipe settings that keep our precision equal to the rivals'. On a CPU, "auto" may use fp32 or int8."""
        if self.on_gpu:
            return {}
        return {"precision.compute": self.compute} if self.compute == "bf16" else {"precision.frozen": "exact"}


def measure_machine(recipe: Recipe, wanted_threads: int | None, *, on_gpu: bool) -> Machine:
    """Choose the threads, the precision and the contenders' environment, and measure the matmul peak."""
    device = torch.device("cuda", 0) if on_gpu else torch.device("cpu")
    threads = threads_per_worker(1, wanted=wanted_threads)
    compute, _ = choose_compute(recipe.precision, device, cpu_has_bf16=has_fast_bf16())
    torch.set_num_threads(threads)
    peak_flops = _matmul_peak(device, DTYPES[compute])
    empty_cache(device)
    environment = {name: value for name, value in os.environ.items() if not RANK_VARIABLES.match(name)}
    environment |= {"OMP_NUM_THREADS": str(threads), "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    environment["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    return Machine(device, on_gpu, compute, threads, peak_flops, environment)


def _matmul_peak(device: torch.device, dtype: torch.dtype) -> float:
    """Measure the highest FLOP/s of square matmuls, with this process's threads."""

    def speed(side: int) -> float:
        matrix = torch.randn(side, side, device=device).to(dtype)
        product = torch.empty_like(matrix)

        def multiply() -> None:
            torch.mm(matrix, matrix, out=product)
            if is_gpu(device):
                synchronize(device)

        return 2 * side**3 / fastest(multiply, 0.5)

    return max(map(speed, MATMUL_SIDES[device.type]))


def describe_work(model: str, data: str | None, case: Case, machine: Machine) -> dict[str, Any]:
    """Return the workload settings that must be equal for two runs to be comparable."""
    batches = case.batches
    return {
        "model": model if hub.is_hub_name(model) else case.model_folder.name,
        "data": Path(data).name if data else "the standard library's functions",
        "batches": xxhash.xxh3_64_hexdigest(json.dumps(batches.steps).encode()),
        "steps": len(batches.steps),
        "samples_per_step": len(batches.steps[0]),
        "tokens": sum(batches.tokens),
        "labeled_tokens": sum(batches.labeled),
        "device": gpu_name(machine.device) if machine.on_gpu else "cpu",
        "compute": machine.compute,
        "threads": machine.threads,
    }
