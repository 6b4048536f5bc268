"""The runs of `bench quality --task`: a user's DDP script with one call of `compress`, on real ranks.

All contenders use fused AdamW at a constant rate and bf16 autocast. The model is in evaluation mode, because dropout
would add noise to the comparison. The validation loss is computed without autocast.
"""

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, Literal

import torch
import torch.distributed as dist
from pydantic import Field
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn import functional as F
from torch.optim import Optimizer

from trainingkit.api.compression import compress
from trainingkit.cluster.machine import describe_versions
from trainingkit.core.errors import ConfigError, StepError
from trainingkit.core.section import Section
from trainingkit.core.status import Status
from trainingkit.sync.codec_setting import NO_CODEC
from trainingkit.sync.contract import Sync
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.contenders import POWERSGD_DENSE_STEPS, data_parallel
from trainingkit_lab.bench.loop import StockLoop
from trainingkit_lab.bench.result import finite_or_none, hash_settings, require_writable
from trainingkit_lab.bench.workers import Worker, run_here
from trainingkit_lab.process_memory import keep_all_freed_memory

LEARNING_RATES = {"full": 1e-4, "lora": 1e-3, "scratch": 1e-3}
SEQ_LEN = 64
BATCH_ROWS = 2
VALIDATION_ROWS = 48
LORA_RANK = 8
SCRATCH_DECODER = {"hidden_size": 192, "intermediate_size": 512, "num_hidden_layers": 4, "num_attention_heads": 3}
START_STEPS = 4
"""The first steps, whose bytes are reported separately. PowerSGD and most codecs send two of them uncompressed."""
TIMEOUT_S = 600.0
ONE_BUCKET_MB = 1 << 20
"""PowerSGD's hook aborts on Gloo with several buckets (see `contenders.powersgd`)."""
NOTES = [
    "Kept is the fall of the validation loss divided by its fall under plain DDP (none) with the same seed.",
    f"Bytes are the kernel's count of what a rank writes per step after the first {START_STEPS} steps, without TCP/IP "
    "headers. The ratio with start covers all steps.",
    "CPU seconds are those of one rank per step, including forward and backward.",
]


class Trial(Section):
    """One run. Runs that differ only in the contender have the same initial weights and batches.

    Attributes:
        task: "full" fine-tunes all weights, "lora" trains adapters, and "scratch" trains a small untied decoder.
        model: A causal language model on the Hub or in a folder. "scratch" uses only its tokenizer.
        text: A UTF-8 file, or None for the Python reference manual that comes with the interpreter.
        contender: "none" for plain DDP, "powersgd-R" for PyTorch's hook of rank R, or a codec string.
    """

    task: Literal["full", "lora", "scratch"]
    model: str = "distilbert/distilgpt2"
    text: str | None = None
    contender: str = "none"
    seed: int = 0
    steps: int = Field(default=100, gt=START_STEPS, le=100_000)
    ranks: int = Field(default=2, ge=2, le=64)

    @property
    def powersgd_rank(self) -> int | None:
        """R for the contender "powersgd-R", and None for any other."""
        match = re.fullmatch(r"powersgd-([1-9][0-9]{0,3})", self.contender)
        return int(match[1]) if match else None

    def facts(self, seeds: int) -> dict[str, Any]:
        """Return the settings that all runs of the comparison share."""
        return self.model_dump(include={"task", "model", "steps", "ranks"}) | {
            "text": Path(self.text).name if self.text else "the Python reference manual",
            "seeds": seeds,
            "batch": f"{BATCH_ROWS} x {SEQ_LEN} tokens per rank",
            "validation": f"{VALIDATION_ROWS} x {SEQ_LEN} tokens",
            "lr": LEARNING_RATES[self.task],
        }


class Outcome(Section):
    """The losses, traffic and CPU time of one run.

    Attributes:
        first_loss: The validation loss before training. Only the run with plain DDP measures it.
        loss: The validation loss after training, or None if it is NaN or Inf.
        start_bytes: The bytes that a rank wrote during the first `START_STEPS` steps, averaged over the ranks.
        later_bytes: The same for all later steps, including the last sync round of local steps.
        cpu_s: The CPU time of rank 0 per later step.
    """

    first_loss: float | None
    loss: float | None
    start_bytes: float
    later_bytes: float
    cpu_s: float


def measure(trials: Sequence[Trial], cache: Path, context: Context) -> list[Outcome]:
    """Return the outcome of each trial, and run only those that are not cached. All must share a model and text.

    Raises:
        ConfigError: If the model or text cannot be read, or the cache cannot be written.
        ClusterError: If a worker failed.
    """
    require_writable(cache)
    text = hashlib.sha256(_read_text(trials[0].text).encode()).hexdigest()
    shared, outcomes = {"text": text, "versions": describe_versions()}, []

    def run(trial: Trial) -> Outcome:
        def report(part: str, done: float) -> None:
            context.show(
                Status(part, (len(outcomes) + done) / len(trials), text=f"seed {trial.seed}, {trial.contender}")
            )

        report("training", 0.0)
        _token_rows(trial)  # refuses a wrong model or a short text before any worker starts
        return run_here(train, trial, workers=trial.ranks, on_report=report)

    for trial in trials:
        path = cache / f"{trial.task}-seed{trial.seed}-{hash_settings(trial.model_dump() | shared)[:16]}.json"
        outcomes.append(context.store.get(path, Outcome, partial(run, trial), text))
    return outcomes


def compare(trial: Trial, outcome: Outcome, plain: Outcome) -> dict[str, Any]:
    """Return a run's row of the result. Raise StepError if plain DDP did not lower the loss, or the run diverged."""
    if plain.first_loss is None or plain.loss is None or plain.loss >= plain.first_loss:
        raise StepError(
            "Plain DDP did not lower the validation loss, so there is nothing to compare with.",
            found=f"{plain.first_loss} before and {plain.loss} after training",
            next_step="Raise --steps, or choose another --text.",
        )
    if outcome.loss is None:
        raise StepError(
            "The validation loss is NaN or Inf.",
            field="--codec",
            found=f"{trial.contender} with seed {trial.seed}",
            next_step="Leave out this contender. The other runs are cached.",
        )
    return {
        "codec": trial.contender,
        "seed": trial.seed,
        "first_loss": plain.first_loss,
        "loss": outcome.loss,
        "kept": (plain.first_loss - outcome.loss) / (plain.first_loss - plain.loss),
        "bytes": round(outcome.later_bytes / (trial.steps - START_STEPS)),
        "ratio": plain.later_bytes / outcome.later_bytes,
        "ratio_with_start": (plain.start_bytes + plain.later_bytes) / (outcome.start_bytes + outcome.later_bytes),
        "cpu_s": outcome.cpu_s,
    }


def train(trial: Trial, worker: Worker) -> Outcome:
    """Run one trial on this rank, and return its losses, traffic and CPU time."""
    from transformers.utils import logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    keep_all_freed_memory()
    torch.set_float32_matmul_precision("medium")  # selects oneDNN, which is twice as fast as MKL on AMD CPUs
    with worker.joined(TIMEOUT_S) as joined:
        # DDP must be freed before the group is left. As the group's last owner, it can deadlock on the GIL.
        return _train_in_group(trial, joined.group, worker)


def _train_in_group(trial: Trial, group: dist.ProcessGroup, worker: Worker) -> Outcome:
    model, batches, validation = _load_workload(trial, worker.rank)
    first_loss = _validation_loss(model, validation, group) if trial.contender == NO_CODEC else None
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=LEARNING_RATES[trial.task], fused=True)
    ddp, sync = _wrap_in_ddp(model, trial, optimizer, group)
    loop = StockLoop(
        ddp,
        optimizer,
        loss=lambda module, batch: _summed_loss(module, batch) / batch[:, 1:].numel(),
        forward_context=partial(torch.autocast, "cpu", dtype=torch.bfloat16),
    )
    at_start = after_start = _written_bytes(group)
    started_s = time.process_time()
    for batch in batches:
        loop.step(batch)
        if loop.steps == START_STEPS:
            after_start, started_s = _written_bytes(group), time.process_time()
        worker.report("training", loop.steps / trial.steps)
    if sync is not None:
        sync.settle()
    cpu_s = (time.process_time() - started_s) / (trial.steps - START_STEPS)
    start_bytes, later_bytes = after_start - at_start, _written_bytes(group) - after_start
    loss = _validation_loss(model, validation, group)
    return Outcome(first_loss=first_loss, loss=loss, start_bytes=start_bytes, later_bytes=later_bytes, cpu_s=cpu_s)


def _wrap_in_ddp(
    model: nn.Module, trial: Trial, optimizer: Optimizer, group: dist.ProcessGroup
) -> tuple[nn.Module, Sync | None]:
    contender, rank = trial.contender, trial.powersgd_rank
    if rank is not None:
        ddp = data_parallel(model, group, bucket_cap_mb=ONE_BUCKET_MB, gradient_as_bucket_view=True)
        state = PowerSGDState(group, matrix_approximation_rank=rank, start_powerSGD_iter=POWERSGD_DENSE_STEPS)
        ddp.register_comm_hook(state, powerSGD_hook)
        return ddp, None
    ddp = data_parallel(model, group, gradient_as_bucket_view=True)
    return ddp, None if contender == NO_CODEC else compress(ddp, contender, optimizer=optimizer, timeout_s=TIMEOUT_S)


def _summed_loss(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    logits = model(input_ids=batch[:, :-1], use_cache=False).logits
    return F.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten(), reduction="sum")


@torch.no_grad()
def _validation_loss(model: nn.Module, validation: torch.Tensor, group: dist.ProcessGroup) -> float | None:
    totals = torch.tensor([0.0, validation[:, 1:].numel()], dtype=torch.float64)
    for start in range(0, len(validation), 4 * BATCH_ROWS):
        totals[0] += _summed_loss(model, validation[start : start + 4 * BATCH_ROWS])
    dist.all_reduce(totals, group=group)
    return finite_or_none(float(totals[0] / totals[1]))


def _written_bytes(group: dist.ProcessGroup) -> float:
    """Return the kernel's count of the bytes that a rank has written, averaged over the ranks.

    It includes everything that Gloo writes to its sockets, but no TCP/IP headers; see proc_pid_io(5).
    """
    dist.barrier(group)
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text(encoding="ascii").splitlines())
    written = torch.tensor(float(counters["wchar"]), dtype=torch.float64)
    dist.all_reduce(written, group=group)
    return float(written) / dist.get_world_size(group)


def _read_text(path: str | None) -> str:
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


def _token_rows(trial: Trial) -> torch.Tensor:
    """Return the text as [rows, SEQ_LEN] token ids in a fixed random order.

    Raises:
        ConfigError: If the tokenizer cannot be loaded, or the text is too short.
    """
    from transformers import AutoTokenizer

    try:
        tokenizer: Any = AutoTokenizer.from_pretrained(trial.model, trust_remote_code=False)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"The model's tokenizer cannot be loaded: {str(error).splitlines()[0]}",
            field="--model",
            found=trial.model,
            expected="a causal language model on the Hugging Face Hub or in a folder",
            next_step="Check the name and the network connection.",
        ) from error
    ids = torch.tensor(tokenizer(_read_text(trial.text), verbose=False).input_ids, dtype=torch.long)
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


def _load_workload(trial: Trial, rank: int) -> tuple[nn.Module, torch.Tensor, torch.Tensor]:
    """Return the model, this rank's batches as [steps, BATCH_ROWS, SEQ_LEN], and its share of the validation rows.

    The text is repeated only if it is too short. The validation rows are the same for all seeds.
    """
    rows = _token_rows(trial)
    if trial.task == "scratch":  # a vocabulary of the text's own tokens keeps the model small
        rows = rows.unique(return_inverse=True)[1]
    validation, training = rows[:VALIDATION_ROWS], rows[VALIDATION_ROWS:]
    torch.manual_seed(trial.seed)
    order = torch.randperm(len(training))
    picks = order[torch.arange(trial.steps * trial.ranks * BATCH_ROWS) % len(training)]
    batches = training[picks].view(trial.steps, trial.ranks, BATCH_ROWS, SEQ_LEN)[:, rank]
    return _build_model(trial, int(rows.max()) + 1).eval(), batches, validation[rank :: trial.ranks]


def _build_model(trial: Trial, vocab_size: int) -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM

    if trial.task == "scratch":
        config = AutoConfig.for_model("llama", vocab_size=vocab_size, tie_word_embeddings=False, **SCRATCH_DECODER)
        return AutoModelForCausalLM.from_config(config, trust_remote_code=False)
    model: Any = AutoModelForCausalLM.from_pretrained(trial.model, dtype=torch.float32, trust_remote_code=False)
    if trial.task == "full":
        return model
    from peft import LoraConfig, get_peft_model

    transposed = any(type(module).__name__ == "Conv1D" for module in model.modules())
    return get_peft_model(
        model, LoraConfig(r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules="all-linear", fan_in_fan_out=transposed)
    )
