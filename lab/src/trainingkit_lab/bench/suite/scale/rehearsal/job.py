"""The job of a rehearsal: its model, its layout, and the settings that differ from the `datacentre` recipe."""

from __future__ import annotations

import functools
import io
import json
import math
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

START, FIRST_STEPS, STEP, FIRST_SAVE, SAVE, STOP, RESUME = PHASES = (
    "start",
    "first_steps",
    "step",
    "first_save",
    "save",
    "stop",
    "resume",
)
"""The phases of a rehearsal. `STEP` and `SAVE` are one repetition, and `STOP` includes the last save and the report."""
DEFAULT_JOBS = ("70B-256", "70B-1024", "70B-32-p2-c2-t8", "175B-1024", "1B-1x8000")
HISTORY_STEPS = 100_000
MAX_RANKS = 60_000
"""Peers share files through hard links, of which ext4 allows 65,000."""
HEAD_WIDTH = 128
SEQUENCE_TOKENS = 16
"""Bookkeeping does not depend on the length of a sample, and short ones keep the data small."""
MAX_STAGES = 2
"""An emulated rank repeats a running rank of its pipeline stage, and only two ranks run."""
CHUNKS = 4
_NAME = re.compile(
    r"(?P<size>\d+(?:\.\d+)?)(?P<unit>[MB])-(?P<shards>[1-9]\d*)(?:x(?P<replicas>[1-9]\d*))?"
    r"(?:-p(?P<stages>[1-9]\d*))?(?:-c(?P<context>[1-9]\d*))?(?:-t(?P<tensor>[1-9]\d*))?"
)

Counts = dict[str, dict[str, float]]
"""One rank's counters, by phase and name."""


@dataclass(frozen=True)
class Decoder:
    """The sizes of a Llama decoder."""

    layers: int
    hidden: int
    feed_forward: int
    heads: int
    kv_heads: int
    vocabulary: int

    @staticmethod
    def of_size(parameters: float) -> Decoder:
        """Return Llama 3 70B, or the decoder with GPT-3's ratio of width to depth that is closest to this size."""
        if parameters == 70e9:
            return Decoder(layers=80, hidden=8192, feed_forward=28672, heads=64, kv_heads=8, vocabulary=128256)
        candidates = (Decoder(n, n * HEAD_WIDTH, 8 * n * HEAD_WIDTH // 3, n, n, 50304) for n in range(1, 257))
        return min(candidates, key=lambda decoder: abs(decoder.parameters - parameters))

    @property
    def parameters(self) -> int:
        """The number of parameters."""
        kv_width = self.hidden // self.heads * self.kv_heads
        layer = 2 * self.hidden * (self.hidden + kv_width + 1) + 3 * self.hidden * self.feed_forward
        return self.layers * layer + (2 * self.vocabulary + 1) * self.hidden


@dataclass(frozen=True)
class ClusterJob:
    """A job to rehearse.

    Args:
        shards: The data-parallel ranks that share one replica with FSDP.
        history: The steps that are added to every rank's records before the first save.
        is_real: Run every rank, with Gloo and real tensors, to check the rehearsal's counts against.
        settings: Further overrides of the recipe.
        stages, context, tensor: The pipeline-parallel, context-parallel and tensor-parallel ranks.
    """

    model: Decoder
    shards: int
    replicas: int = 1
    history: int = HISTORY_STEPS
    ranks_per_host: int = 8
    is_real: bool = False
    settings: tuple[str, ...] = ()
    stages: int = 1
    context: int = 1
    tensor: int = 1

    @staticmethod
    def parse(name: str, history: int = HISTORY_STEPS) -> ClusterJob:
        """Parse SIZE-SHARDS[xREPLICAS][-pSTAGES][-cCONTEXT][-tTENSOR]. Raise ValueError for anything else."""
        match = _NAME.fullmatch(name)
        if match is None:
            raise ValueError(f"{name!r} must be SIZE-SHARDS[xREPLICAS][-pSTAGES][-cCONTEXT][-tTENSOR], such as 70B-256")
        model = Decoder.of_size(float(match["size"]) * (1e9 if match["unit"] == "B" else 1e6))
        degrees: dict[str, Any] = {axis: int(match[axis] or 1) for axis in ("replicas", "stages", "context", "tensor")}
        job = ClusterJob(model, int(match["shards"]), history=history, **degrees)
        if job.stages > MAX_STAGES:
            raise ValueError(f"{name!r} must have at most {MAX_STAGES} pipeline ranks")
        if not 2 <= job.ranks <= MAX_RANKS:
            raise ValueError(f"{name!r} must have 2 to {MAX_RANKS:,} ranks")
        return job

    @property
    def ranks(self) -> int:
        """The world size."""
        return self.stage_ranks * self.stages * self.replicas

    @property
    def stage_ranks(self) -> int:
        """The ranks of one pipeline stage of one replica."""
        return self.shards * self.context * self.tensor

    @functools.cached_property
    def axes(self) -> dict[str, int]:
        """The size of each mesh axis, outermost first. As in the trainer, "shard" includes the context ranks."""
        inner = {"shard": self.shards * self.context, "tensor": self.tensor}
        return {"replicate": self.replicas, "pipeline": self.stages, **inner}

    def stride(self, axis: str) -> int:
        """Return the difference between the ranks of two neighbors along an axis."""
        return math.prod(list(self.axes.values())[list(self.axes).index(axis) + 1 :])

    def place(self, rank: int) -> dict[str, int]:
        """Return a rank's index along each axis."""
        return {axis: rank // self.stride(axis) % size for axis, size in self.axes.items()}

    @property
    def running_ranks(self) -> list[int]:
        """The ranks that have a process."""
        return list(range(self.ranks)) if self.is_real else [0, self.ranks - 1]

    @property
    def emulated_ranks(self) -> range:
        """The ranks that have none."""
        return range(0) if self.is_real else range(1, self.ranks - 1)

    def host_name(self, rank: int) -> str:
        """Return the name of a rank's host. All names have the same length."""
        return f"node{rank // self.ranks_per_host:06d}"

    def slurm_variables(self, rank: int) -> dict[str, str]:
        """Return the variables that `srun` gives a rank."""
        full_hosts, rest = divmod(self.ranks, self.ranks_per_host)
        host, local_rank = divmod(rank, self.ranks_per_host)
        return {
            "SLURM_JOB_ID": "1",
            "SLURM_STEP_ID": "0",
            "SLURM_STEP_NUM_TASKS": str(self.ranks),
            "SLURM_STEP_TASKS_PER_NODE": f"{self.ranks_per_host}(x{full_hosts})" + (f",{rest}" if rest else ""),
            "SLURM_PROCID": str(rank),
            "SLURM_NODEID": str(host),
            "SLURM_LOCALID": str(local_rank),
        }

    def write_inputs(self, folder: Path) -> None:
        """Write the model's configuration and the training text, which `command` expects in the working folder."""
        config = {
            "model_type": "llama",
            "architectures": ["LlamaForCausalLM"],
            "num_hidden_layers": self.model.layers,
            "hidden_size": self.model.hidden,
            "intermediate_size": self.model.feed_forward,
            "num_attention_heads": self.model.heads,
            "num_key_value_heads": self.model.kv_heads,
            "vocab_size": self.model.vocabulary,
        }
        (folder / "model").mkdir()
        (folder / "model" / "config.json").write_text(json.dumps(config), encoding="utf-8")
        # A look at a file's first bytes reads a whole buffer, which must not grow with the ranks.
        line = "one two three four five\n"
        lines = io.DEFAULT_BUFFER_SIZE // len(line) + 8 * self.ranks
        (folder / "text.txt").write_text(line * lines, encoding="utf-8")

    def command(self) -> list[str]:
        """Return the arguments of `trainingkit`. They are the same for the start and the resume."""
        pipeline = [f"parallel.pipeline={self.stages}", f"parallel.micro_batches={self.stages}"]
        pipeline += [
            "parallel.schedule=interleaved",
            f"parallel.chunks={min(CHUNKS, self.model.layers // self.stages)}",
        ]
        pipeline += ["parallel.boundary=none"]  # "auto" would time the link.
        settings = [
            *("model.kind=hf", "model.path=model", "model.from_scratch=true"),
            *("data.kind=text", "data.path=text.txt", f"data.seq_len={SEQUENCE_TOKENS}"),
            *(f"workers={self.ranks}", f"parallel.shard={self.shards}", f"batch.size={self.stages}"),
            *(f"parallel.context={self.context}", f"parallel.tensor={self.tensor}"),
            *(pipeline if self.stages > 1 else ()),
            *(
                "run.folder=run",
                "run.device=cpu",
                "run.threads=1",
                "precision.compute=fp32",
                f"run.steps={2 * self.history + 1000}",
            ),
            # The rehearsal decides when to save. An evaluation would only add more forward passes.
            *(f"snapshot.every={2 * self.history + 1000}", "eval.every=0", "eval.first_step=off"),
            "run.fused_kernels=off",  # They work on addresses, so they would write to hollow tensors.
            "snapshot.staging=100GB",  # As with a GPU, the whole state is copied to host memory.
            *self.settings,
        ]
        return [
            "train",
            "datacentre",
            "--resume",
            "--no-tune",
            *(word for each in settings for word in ("--set", each)),
        ]
