"""The model and the batches of a `Trial`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch

from trainingkit.bench.quality.trial import Trial
from trainingkit.core.errors import ConfigError

SEQ_LEN = 64
BATCH_ROWS = 2
VALIDATION_ROWS = 48
LORA_RANK = 8
SCRATCH_DECODER = {"hidden_size": 192, "intermediate_size": 512, "num_hidden_layers": 4, "num_attention_heads": 3}


@dataclass(frozen=True)
class Workload:
    """One rank's model and token ids.

    Args:
        model: In evaluation mode, because dropout would add noise to the comparison.
        batches: [steps, BATCH_ROWS, SEQ_LEN]. The text is repeated only if it is too short.
        validation: [rows, SEQ_LEN], this rank's share of rows that are the same for all seeds.
    """

    model: torch.nn.Module
    batches: torch.Tensor
    validation: torch.Tensor


def read_text(path: str | None) -> str:
    """Return the training text. Raise ConfigError if the file cannot be read."""
    if path is None:
        return " ".join(" ".join(topics.values()).split())
    try:
        return Path(path).read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"The text cannot be read: {error}",
            field="--text",
            found=path,
            expected="a UTF-8 text file",
            next_step="Check the path, or leave out --text.",
        ) from error


def token_rows(trial: Trial) -> torch.Tensor:
    """Return the text as [rows, SEQ_LEN] token ids in a fixed random order.

    Raises:
        ConfigError: If the tokenizer cannot be loaded, or the text is too short.
    """
    from transformers import AutoTokenizer

    try:
        tokenizer: Any = AutoTokenizer.from_pretrained(trial.model)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"The model's tokenizer cannot be loaded: {str(error).splitlines()[0]}",
            field="--model",
            found=trial.model,
            expected="a causal language model on the Hugging Face Hub or in a folder",
            next_step="Check the name and the network connection.",
        ) from error
    ids = torch.tensor(tokenizer(read_text(trial.text), verbose=False).input_ids, dtype=torch.long)
    rows = len(ids) // SEQ_LEN
    if rows < 2 * VALIDATION_ROWS:
        raise ConfigError(
            "The text is too short.",
            field="--text",
            found=f"{len(ids)} tokens",
            expected=f"at least {2 * VALIDATION_ROWS * SEQ_LEN} tokens",
            next_step="Choose a longer text.",
        )
    return ids[: rows * SEQ_LEN].view(rows, SEQ_LEN)[torch.randperm(rows, generator=torch.Generator().manual_seed(0))]


def load_workload(trial: Trial, rank: int) -> Workload:
    """Build the same model on every rank, and select this rank's rows."""
    rows = token_rows(trial)
    if trial.task == "scratch":  # a vocabulary of the text's own tokens keeps the model small
        rows = rows.unique(return_inverse=True)[1]
    validation, train = rows[:VALIDATION_ROWS], rows[VALIDATION_ROWS:]
    torch.manual_seed(trial.seed)
    order = torch.randperm(len(train))
    picks = order[torch.arange(trial.steps * trial.ranks * BATCH_ROWS) % len(train)]
    batches = train[picks].view(trial.steps, trial.ranks, BATCH_ROWS, SEQ_LEN)[:, rank]
    return Workload(_model(trial, int(rows.max()) + 1).eval(), batches, validation[rank :: trial.ranks])


def _model(trial: Trial, vocabulary: int) -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM

    if trial.task == "scratch":
        config = AutoConfig.for_model("llama", vocab_size=vocabulary, tie_word_embeddings=False, **SCRATCH_DECODER)
        return AutoModelForCausalLM.from_config(config)
    model: Any = AutoModelForCausalLM.from_pretrained(trial.model, dtype=torch.float32)
    if trial.task == "full":
        return model
    from peft import LoraConfig, get_peft_model

    transposed = any(type(module).__name__ == "Conv1D" for module in model.modules())
    return get_peft_model(
        model, LoraConfig(r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules="all-linear", fan_in_fan_out=transposed)
    )
