"""Under Trainer, Lightning and Accelerate, all ranks evaluate one model, and a resume is bitwise exact."""

from __future__ import annotations

import os
import shutil
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from ranks import Context, Pool
from support.compressed_models import FEATURES, INT4, digest, net
from support.resumed_scripts import logged_warnings
from trainingkit.core.errors import ConfigError

DILOCO = f"every(3, delay=1, outer_lr=0.7, outer_momentum=0.9, nesterov=true)|{INT4}"
CODECS = (DILOCO, INT4, f"hidden|{INT4}")
ROWS = torch.randn(40, FEATURES, generator=torch.Generator().manual_seed(0))

Train = Callable[[str, Path, Path | None], tuple[nn.Module, Path]]
"""Trains in a folder, from a checkpoint if one is given. Returns the model and a checkpoint from the middle."""


class Regression(nn.Module):
    """A small regression model that records a digest of its weights at each evaluation."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.BatchNorm1d(FEATURES), net())
        self.evaluated: list[str] = []

    def forward(self, x: torch.Tensor, labels: torch.Tensor | None = None) -> dict[str, torch.Tensor]:
        if not self.training:
            self.evaluated.append(digest(list(self.parameters())))
        return {"loss": (self.net(x) - x[:, :5]).square().mean()}


def with_trainer(codec: str, folder: Path, checkpoint: Path | None, *, use_cpu: bool = True) -> tuple[nn.Module, Path]:
    """Train with the transformers Trainer, and return the model and the path of a mid-run checkpoint."""
    from transformers import Trainer, TrainingArguments

    from trainingkit.integrations.transformers import Compress

    arguments = TrainingArguments(
        str(folder),
        max_steps=8,
        save_steps=4,
        eval_strategy="steps",
        eval_steps=2,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=3e-3,
        report_to="none",
        disable_tqdm=True,
        use_cpu=use_cpu,
        ddp_backend="gloo" if use_cpu and dist.get_world_size() > 1 else None,
        ddp_find_unused_parameters=False,
    )
    rows = [{"x": row, "labels": row} for row in ROWS]
    trainer = Trainer(Regression(), arguments, train_dataset=rows, eval_dataset=rows[:4])
    trainer.add_callback(Compress(trainer, codec))
    trainer.train(resume_from_checkpoint=checkpoint and str(checkpoint))
    return trainer.model, folder / "checkpoint-4"


def with_lightning(
    codec: str, folder: Path, checkpoint: Path | None, validated: Path | None = None
) -> tuple[nn.Module, Path]:
    """Train with Lightning, and return the model and the path of a mid-run checkpoint."""
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from trainingkit.integrations.lightning import Compress

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.inner = Regression()

        def training_step(self, x: torch.Tensor, _index: int) -> torch.Tensor:
            return self.inner(x)["loss"]

        validation_step = training_step

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), lr=3e-3)

    saves = [ModelCheckpoint(folder, "{epoch}", save_top_k=-1), ModelCheckpoint(folder / "newest", "{epoch}")]
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    model, callbacks = Module(), [Compress(codec), saves[checkpoint is not None]]
    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=2, max_epochs=3, callbacks=callbacks, **quiet
    )
    if validated is not None:
        trainer.validate(model, DataLoader(ROWS[:4], batch_size=2), ckpt_path=validated, verbose=False)
    trainer.fit(model, DataLoader(ROWS, batch_size=4), DataLoader(ROWS[:4], batch_size=2), ckpt_path=checkpoint)
    dist.barrier()
    if checkpoint is not None:
        assert {path.name for path in (folder / "newest").iterdir()} == {"epoch=2.ckpt", "epoch=2.ckpt.trainingkit"}
    return model.inner, folder / "epoch=0.ckpt"


def with_accelerate(codec: str, folder: Path, checkpoint: Path | None) -> tuple[nn.Module, Path]:
    """Train with Accelerate, and return the model and the path of a mid-run checkpoint."""
    from accelerate import Accelerator

    from trainingkit.integrations.accelerate import compress

    accelerator, model = Accelerator(cpu=True), Regression()
    wrapped, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=3e-3))
    sync = compress(accelerator, wrapped, codec, optimizer=optimizer)
    if checkpoint is not None:
        accelerator.load_state(str(checkpoint))
    for step in range(0 if checkpoint is None else 3, 8):
        accelerator.backward(wrapped(ROWS.view(10, 2, 2, -1)[step, dist.get_rank()])["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if step == 2:
            accelerator.save_state(str(folder))
    sync.settle()
    model.eval()(ROWS)
    return model, folder


def set_torchrun_environment(context: Context) -> None:
    warnings.simplefilter("ignore")
    place = {"RANK": context.rank, "LOCAL_RANK": context.rank, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 1}
    sizes = dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), context.world_size)
    if context.world_size > 1:
        os.environ.update({name: str(value) for name, value in (place | sizes).items()})


def check_exact_resume(context: Context, train: Train, folder: Path) -> list[Any]:
    """Check that resuming matches an uninterrupted run for each codec. Return digests of the evaluated weights."""
    set_torchrun_environment(context)
    evaluated = []
    for number, codec in enumerate(CODECS):
        whole, checkpoint = train(codec, folder / f"whole-{number}", None)
        dist.barrier()
        with logged_warnings() as messages:
            resumed, _ = train(codec, folder / f"resumed-{number}", checkpoint)
        assert digest(resumed.state_dict()) == digest(whole.state_dict()) and not messages, codec
        evaluated.append(whole.evaluated)
    return evaluated


def collect_resume_warnings(context: Context, checkpoint: Path, codec: str = DILOCO) -> str:
    set_torchrun_environment(context)
    with logged_warnings() as messages:
        with_trainer(codec, context.tmp, checkpoint)
    return " ".join(messages)


@pytest.mark.parametrize(
    "train",
    [
        pytest.param(with_trainer, marks=pytest.mark.long),
        pytest.param(with_lightning, marks=pytest.mark.slow),
        pytest.param(with_accelerate, marks=pytest.mark.slow),
    ],
)
def test_third_party_trainers_resume_exactly(pool: Pool, tmp_path: Path, train: Train):
    try:
        first, second = pool.run(check_exact_resume, 2, train, tmp_path, deadline_s=180)
        assert first == second and all(first)
        if train is not with_trainer:
            return
        checkpoint = tmp_path / "whole-0" / "checkpoint-4"
        (checkpoint / "trainingkit" / "rank-1-of-2.safetensors").write_bytes(b"cut short")
        assert "rank-1-of-2 loaded the state of rank-0-of-2" in pool.run(collect_resume_warnings, 2, checkpoint)[1]
        shutil.rmtree(checkpoint / "trainingkit")
        assert "ranks [0, 1] found no state" in pool.run(collect_resume_warnings, 2, checkpoint)[0]
    finally:
        pool.close()  # the frameworks keep global state


def validate_then_fit(context: Context) -> list[str]:
    """Validate a Lightning checkpoint, fit without resuming, and return the logged warnings."""
    set_torchrun_environment(context)
    _, checkpoint = with_lightning(INT4, context.tmp / "first", None)
    with logged_warnings() as messages:
        with_lightning(INT4, context.tmp / "second", None, validated=checkpoint)
    return messages


@pytest.mark.slow
def test_lightning_does_not_resume_from_a_checkpoint_that_it_has_only_validated(pool: Pool):
    try:
        assert pool.run(validate_then_fit, 2, deadline_s=180) == [[], []]
    finally:
        pool.close()


@pytest.mark.slow
def test_hf_trainer_resumes_a_two_rank_checkpoint_in_one_process(pool: Pool, tmp_path: Path):
    try:
        pool.run(check_exact_resume, 2, with_trainer, tmp_path, deadline_s=180)
        pool.close()
        (message,) = pool.run(collect_resume_warnings, 1, tmp_path / "whole-1" / "checkpoint-4", INT4, deadline_s=180)
        assert "saved by 2 ranks, and 1 continue" in message
    finally:
        pool.close()


def train_without_use_cpu(context: Context) -> str:
    set_torchrun_environment(context)
    with pytest.raises(ConfigError) as caught, warnings.catch_warnings(action="ignore"):
        with_trainer("auto", context.tmp, None, use_cpu=False)
    return str(caught.value)


@pytest.mark.skipif(torch.cuda.is_available(), reason="the Trainer connects ranks that have GPUs")
def test_cpu_ranks_without_use_cpu_are_refused_by_name(pool: Pool) -> None:
    try:
        assert all("use_cpu=True" in text for text in pool.run(train_without_use_cpu, 2))
    finally:
        pool.close()  # the frameworks keep global state
