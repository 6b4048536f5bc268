"""What one rank of a case runs. Each entry point resumes if its folder holds a snapshot."""

from __future__ import annotations

import contextlib
import functools
import io
import logging
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, DistributedSampler

import trainingkit
from lifecycle import cases, workloads
from lifecycle.cases import CLIP_NORM, GLOBAL_BATCH, OPTIMIZERS, RESUME_STEP, SHARES, STEPS, Case
from lifecycle.probe import Record, Step, counting_backend
from lifecycle.reference import torch_optimizer
from ranks import Context
from trainingkit.config.recipe import Recipe
from trainingkit.core.logging import LOG
from trainingkit.data.batch import RankBatch
from trainingkit.models import fused_linear
from trainingkit.models.packing import attention
from trainingkit.precision.scaler import LossScaler
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loop import build
from trainingkit.trainer.session import session
from trainingkit.trainer.tuning import compiled_forward

LOSS_SCALE = 256.0
"""The initial loss scale for fp16. The default would spend the few steps of a case on finding a scale."""


@dataclass(frozen=True)
class Job:
    """Describes one run of a case.

    Attributes:
        pretrained: The folder of the initial model.
        lora_targets: The layers that get adapters if the case uses LoRA.
        folder: The output folder, with a subfolder for each simulated disk.
        resumes: Whether `folder` holds a checkpoint to resume from.
        rounds_like_a_gpu: Whether a CPU run groups attention calls and lays out matmuls as a GPU run does.
    """

    case: Case
    pretrained: Path
    lora_targets: list[str]
    folder: Path
    device: str = "cpu"
    resumes: bool = False
    rounds_like_a_gpu: bool = False

    def disk(self, rank: int) -> Path:
        """Return the folder that simulates this rank's disk."""
        return self.folder / f"disk-{2 * rank // self.case.ranks if self.case.disks == 'two_disks' else 0}"


def run_rank(context: Context, job: Job) -> Record:
    """Run the case's entry point on this rank's disk, and return what was observed."""
    record, screen, step = Record(), io.StringIO(), Kit.step
    job.disk(context.rank).mkdir(parents=True, exist_ok=True)
    os.chdir(job.disk(context.rank))
    os.environ["XDG_CACHE_HOME"] = str(job.folder / "cache")
    os.environ["CXX"] = sys.executable  # The trainer looks for a compiler, but `counting_backend` never runs one.
    if job.case.compile == "compiled" and not job.resumes:
        torch.compiler.reset()

    call_cost = attention.GPU_ATTENTION_COST if job.rounds_like_a_gpu else attention.CPU_ATTENTION_COST
    slow_transposes = () if job.rounds_like_a_gpu else fused_linear.SLOW_TRANSPOSE_DEVICES

    def observed_step(kit: Kit, loss_fn: Any, batch: Any) -> float:
        batches = batch.micro_batches if isinstance(batch, RankBatch) else [batch]
        with record.micro_batches(kit.step_number + 1, *batches):
            return step(kit, loss_fn, batch)

    with (
        mock.patch.object(fused_linear, "SLOW_TRANSPOSE_DEVICES", slow_transposes),
        contextlib.redirect_stdout(screen),
        mock.patch.object(Kit, "step", observed_step),
        mock.patch.object(attention, "CPU_ATTENTION_COST", call_cost),
        mock.patch.object(session, "host_key", os.getcwd),  # ranks on one host would agree on one run folder
        mock.patch.object(session, "has_fast_bf16", lambda: True),  # fp8 layers are surrounded by bf16 on every CPU
        mock.patch.object(build, "LossScaler", functools.partial(LossScaler, LOSS_SCALE)),
        mock.patch.object(torch, "compile", functools.partial(torch.compile, backend=counting_backend)),
        mock.patch.object(compiled_forward, "BACKEND", counting_backend),
        torch._dynamo.config.patch(recompile_limit=1),  # tracing takes seconds, so a script's variants run eagerly
    ):
        {"recipe": _run_recipe, "attach": _run_attach, "compress": _run_compress}[job.case.entry](job, record)
    record.screen = screen.getvalue()
    return record


def kit_settings(job: Job) -> dict[str, Any]:
    """Return the settings that recipes and `attach` share."""
    case = job.case
    weights = {"weights": "bf16"} if case.weights == "bf16_weights" else {}
    return {
        "run": {"folder": "run", "steps": STEPS, "threads": 1, "device": job.device, "tune": False},
        "balance": {"equal": "off", "shares": SHARES, "auto_balance": "auto"}[case.balance],
        "step": {"accumulate": case.accumulate, "clip_norm": CLIP_NORM},
        "precision": {"compute": case.precision, "emulate": case.precision == "fp8", "frozen": case.frozen, **weights},
        "memory": {"budget": "64GiB"} if case.recompute == "budget" else {},
        "sync": {"codec": case.sync_codec},
        "snapshot": {"every": RESUME_STEP},
    }


def recipe(job: Job) -> Recipe:
    """Build the recipe that configures the job's case."""
    case, settings = job.case, kit_settings(job)
    settings["run"]["compile"] = "on" if case.compile == "compiled" else "off"
    if case.adapter == "lora":
        settings["lora"] = {"rank": workloads.LORA_RANK, "alpha": workloads.LORA_ALPHA, "targets": job.lora_targets}
    return Recipe(
        **settings,
        workers=case.ranks,
        # All entry points share one oracle, which has transformers' balancing loss.
        model={"kind": "hf", "path": str(job.pretrained), "balance_experts": False},
        data={
            "kind": "python",
            "ref": f"{workloads.__name__}:samples",
            "args": {"family": case.family, "padding": case.padding},
            **({"classes": workloads.CLASSES} if case.family == "vision" else {}),
        },
        optimizer=OPTIMIZERS[case.optimizer],
        schedule={"kind": "constant"},
        batch={"size": case.batch_size},
        eval={"every": 0},
        parallel={
            **case.axes,
            "schedule": "zbv" if case.mesh == "zbv" else "1f1b",
            "micro_batches": cases.PIPELINE_MICRO_BATCHES,
            "recompute": {"recompute": "full", "selective": "selective"}.get(case.recompute, "none"),
        },
    )


class _Observer(trainingkit.Callback):
    """Stores each step's metrics, and the final parameter and optimizer state sizes, in a `Record`."""

    def __init__(self, record: Record) -> None:
        self._record = record

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        assert metrics.skip_reason is None, metrics.skip_reason
        to_replicas = metrics.wire_bytes - metrics.stage_bytes
        self._record.steps[metrics.step] = Step(metrics.loss, metrics.grad_norm, to_replicas)
        if metrics.step == STEPS:
            self._record.measure(kit.optimizer)


def _run_recipe(job: Job, record: Record) -> None:
    record.validation_loss = trainingkit.Trainer(recipe(job), callbacks=[_Observer(record)]).fit().metrics["loss"]


def _run_attach(job: Job, record: Record) -> None:
    case, model = job.case, _load_script_model(job)
    train, validation = workloads.samples(case.family, case.padding)
    optimizer = _build_script_optimizer(case, model)
    module = torch.compile(model) if case.compile == "compiled" else model
    with trainingkit.attach(module, optimizer, kit_settings(job), callbacks=[_Observer(record)]) as kit:
        sampler = DistributedSampler(train, kit.world_size, kit.rank)
        for batch in kit.batches(DataLoader(train, case.batch_size, sampler=sampler, collate_fn=workloads.collate)):
            kit.step(lambda model, batch: model(**batch).loss, batch)
        with torch.compiler.set_stance("force_eager"):
            record.validation_loss = kit.evaluate([workloads.collate(validation[kit.rank :: kit.world_size])])["loss"]
    _export(model)


def _run_compress(job: Job, record: Record) -> None:
    if job.device == "cuda":
        torch.cuda.set_device(dist.get_rank())
    case, model = job.case, _load_script_model(job).to(job.device)
    blocks = next(module for module in model.modules() if isinstance(module, torch.nn.ModuleList))
    if case.compile == "compiled":
        # PyTorch runs a compiled block eagerly inside a checkpoint, so the compiled region must contain that.
        for module in [model] if case.recompute == "recompute" else blocks:
            module.forward = torch.compile(module.forward)
    if case.mesh == "shard":
        mesh = init_device_mesh(job.device, (2, 2), mesh_dim_names=("replicate", "shard"))
        for module in (*blocks, model):
            fully_shard(module, mesh=mesh["shard"])
        wrapped = model
    else:
        # This keeps DDP from rebuilding its buckets, for which a process sends its first two steps uncompressed.
        wrapped = DistributedDataParallel(model, init_sync=False, find_unused_parameters=True)
    optimizer = _build_script_optimizer(case, model)
    with _log_info_to_stdout():
        sync = trainingkit.compress(wrapped, case.sync_codec, optimizer=optimizer)
    with contextlib.closing(sync):
        script = _CompressScript(job, model, wrapped, optimizer, sync)
        for step in range(script.resume() + 1, STEPS + 1):
            record.steps[step] = script.step(step, record)
            if step == RESUME_STEP:
                script.save()
        sync.settle()
        record.measure(optimizer)
        _export(model)
        with torch.no_grad(), torch.compiler.set_stance("force_eager"):
            model.eval()
            record.validation_loss = script.loss(workloads.samples(case.family, case.padding)[1]).item()


class _CompressScript:
    """A DDP or FSDP2 training loop that follows docs/guides/own-loop.md and writes its own checkpoints."""

    def __init__(self, job: Job, model: Any, wrapped: Any, optimizer: torch.optim.Optimizer, sync: Any) -> None:
        self._case, self._device = job.case, job.device
        self._model, self._wrapped, self._optimizer, self._sync = model, wrapped, optimizer, sync
        self._scaler = torch.amp.GradScaler(job.device, LOSS_SCALE, enabled=job.case.precision == "fp16")
        self._rows = workloads.samples(job.case.family, job.case.padding)[0]
        self._checkpoint = Path(f"{job.case.mesh}-{dist.get_rank()}.pt")
        if self._scaler.is_enabled():
            sync.scaler = self._scaler

    def loss(self, rows: list[workloads.Batch]) -> torch.Tensor:
        dtype = {"bf16": torch.bfloat16, "fp16": torch.float16}.get(self._case.precision)
        with torch.autocast(self._device, dtype, enabled=dtype is not None):
            return self._wrapped(**{key: x.to(self._device) for key, x in workloads.collate(rows).items()}).loss

    def step(self, step: int, record: Record) -> Step:
        """Take one optimizer step on this rank's share of the global batch, and return its metrics."""
        case, sent = self._case, self._sync.stats().get("sent_bytes")
        indices = torch.arange((step - 1) * GLOBAL_BATCH, step * GLOBAL_BATCH)
        shares = [share * GLOBAL_BATCH // sum(SHARES) for share in SHARES]
        own = indices.split(shares if case.balance == "shares" else GLOBAL_BATCH // case.ranks)[dist.get_rank()]
        # Without a codec, `sync.weight` has no effect and the script has to weight the ranks.
        self._sync.weight = self._targets(own)
        denominator = self._targets(indices) / case.ranks if case.codec == "no_codec" else self._targets(own)
        total = torch.zeros(())
        for number, chunk in enumerate(own.chunk(case.accumulate), 1):
            rows = [self._rows[index] for index in chunk]
            with record.micro_batches(step, workloads.collate(rows)), self._exchanging(number == case.accumulate):
                loss = self.loss(rows).nan_to_num() * self._targets(chunk)
                self._scaler.scale(loss / denominator).backward()
            total += loss.item()
        self._scaler.unscale_(self._optimizer)
        norm = _gather_dtensors(torch.nn.utils.clip_grad_norm_(self._model.parameters(), CLIP_NORM)).item()
        self._scaler.step(self._optimizer)
        self._scaler.update()
        self._optimizer.zero_grad()
        dist.all_reduce(total)
        stats = self._sync.stats()
        sent = stats["fp32_bytes"] if sent is None else stats["sent_bytes"] - sent
        return Step(total.item() / self._targets(indices), norm, sent)

    def save(self) -> None:
        state = _gather_dtensors({"model": self._model.state_dict(), "optimizer": self._optimizer.state_dict()})
        torch.save({**state, "sync": self._sync.state_dict()}, self._checkpoint)

    def resume(self) -> int:
        """Load this rank's checkpoint, or else one of another mesh without its sync state. Return the step."""
        path = self._checkpoint if self._checkpoint.exists() else min(Path().glob("*.pt"), default=None)
        if path is None:
            return 0
        saved = torch.load(path, map_location="cpu")
        current = self._model.state_dict()
        self._model.load_state_dict(
            {name: _shard_like(saved["model"][name], tensor) for name, tensor in current.items()}
        )
        states = saved["optimizer"]["state"]
        for number, parameter in enumerate(p for group in self._optimizer.param_groups for p in group["params"]):
            states[number] = {name: _shard_like(value, parameter) for name, value in states[number].items()}
        self._optimizer.load_state_dict(saved["optimizer"])
        if path == self._checkpoint:
            self._sync.load_state_dict(saved["sync"])
        return RESUME_STEP

    def _targets(self, indices: torch.Tensor) -> int:
        """Count the loss targets of the samples at these indices."""
        return workloads.count_targets(self._case, workloads.collate([self._rows[index] for index in indices]))

    def _exchanging(self, on: bool) -> contextlib.AbstractContextManager[Any]:
        """Turn gradient synchronization on or off for a micro-batch, and return the context to run it in."""
        if self._case.mesh == "shard":
            self._model.set_requires_gradient_sync(on)
        return contextlib.nullcontext() if on or self._case.mesh == "shard" else self._wrapped.no_sync()


def _load_script_model(job: Job) -> Any:
    model = workloads.load_for_training(job.case, job.pretrained)
    if job.case.recompute == "recompute":
        model.gradient_checkpointing_enable(gradient_checkpointing_kwargs={"use_reentrant": False})
    return model


def _build_script_optimizer(case: Case, model: Any) -> torch.optim.Optimizer:
    if case.optimizer == "muon":
        return trainingkit.muon(model, **{key: value for key, value in OPTIMIZERS["muon"].items() if key != "kind"})
    optimizer = torch_optimizer(case, {name: p for name, p in model.named_parameters() if p.requires_grad})
    return trainingkit.small_states(optimizer) if case.optimizer == "adamw_8bit" else optimizer


def _export(model: Any) -> None:
    weights = {name: tensor.cpu().clone() for name, tensor in _gather_dtensors(model.state_dict()).items()}
    model.save_pretrained("export", state_dict=weights, is_main_process=dist.get_rank() == 0)


def _gather_dtensors(tree: Any) -> Any:
    return tree_map_only(DTensor, DTensor.full_tensor, tree)


def _shard_like(value: Any, parameter: torch.Tensor) -> Any:
    if isinstance(parameter, DTensor) and torch.is_tensor(value) and value.shape == parameter.shape:
        return distribute_tensor(value, parameter.device_mesh, parameter.placements, src_data_rank=None)
    return value


@contextlib.contextmanager
def _log_info_to_stdout():
    handler, level = logging.StreamHandler(sys.stdout), LOG.level
    LOG.addHandler(handler)
    LOG.setLevel(logging.INFO)
    try:
        yield
    finally:
        LOG.removeHandler(handler)
        LOG.setLevel(level)
