"""Train with TRL's SFTTrainer: `python -P trl_worker.py JOB.json`.

It runs as a script and imports nothing from TrainingKit, so that its start-up time is TRL's own.

On several hosts, each runs a single-process trainer on its share of the batches, and `Exchange` connects them. That is
faster than TRL's own distributed mode, which broadcasts the frozen weights at the start, and gathers metrics after each
micro-batch, so that all hosts wait for the longest chat.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import json
import sys
import time
from pathlib import Path
from typing import Any

ONE_BUCKET_MB = 1 << 20
"""PowerSGD's hook aborts on Gloo with several buckets."""


class Exchange:
    """Synchronizes the hosts by bf16 DDP, PowerSGD or local SGD, in the variants of `bench/contenders.py`.

    All hosts load the same weights and use the same seed, so nothing is broadcast. Frozen weights are never sent.

    Attributes:
        module: The module to call for forward.
    """

    def __init__(self, model: Any, settings: dict[str, Any]) -> None:
        torch = self._torch = importlib.import_module("torch")
        torch.distributed.init_process_group("gloo", **settings["group"])
        self._settings, self.module = settings, model
        self._trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        if settings["method"] == "local-sgd":
            self._shared = torch.nn.utils.parameters_to_vector(self._trained).detach()
            return
        ddp = torch.nn.parallel.DistributedDataParallel
        options = {"init_sync": False, "forward_sync_buffers": False}
        hooks = "torch.distributed.algorithms.ddp_comm_hooks"
        if settings["method"] == "ddp":
            self.module = ddp(model, gradient_as_bucket_view=True, **options)
            bf16_hook = importlib.import_module(f"{hooks}.default_hooks").bf16_compress_hook
            # DDP recognizes this hook by its name, and refuses it without NCCL.
            self.module.register_comm_hook(None, lambda group, bucket: bf16_hook(group, bucket))  # noqa: PLW0108
            return
        powersgd = importlib.import_module(f"{hooks}.powerSGD_hook")
        self.module = ddp(model, bucket_cap_mb=ONE_BUCKET_MB, **options)
        self._state = powersgd.PowerSGDState(None, settings["rank"], 2, batch_tensors_with_same_shape=True)
        self._state.start_powerSGD_iter = 0  # The two uncompressed steps would take minutes.
        self._state.orthogonalization_epsilon = 1e-8  # Half of LoRA's first gradients are zero, which would give NaN.
        self.module.register_comm_hook(self._state, powersgd.powerSGD_hook)

    def micro_batch(self, *, is_last: bool) -> contextlib.AbstractContextManager[object]:
        """Return a context that skips DDP's gradient synchronization on all but a step's last micro-batch."""
        return contextlib.nullcontext() if is_last or self._settings["method"] == "local-sgd" else self.module.no_sync()

    def after_step(self, step: int) -> None:
        """Finish the step with this number, counted from 1. Local SGD averages after the steps in `rounds`."""
        torch, method = self._torch, self._settings["method"]
        if method == "powersgd" and step == 1:  # DDP now reorders its bucket, which invalidates the hook's state.
            for tensors in (self._state.error_dict, self._state.p_memory_dict, self._state.q_memory_dict):
                tensors.clear()
        if method == "local-sgd" and step in self._settings["rounds"]:
            with torch.no_grad():
                change = torch.nn.utils.parameters_to_vector(self._trained).sub_(self._shared)
                change = change.div_(torch.distributed.get_world_size()).bfloat16()
                torch.distributed.all_reduce(change)
                parts = self._shared.add_(change).split([parameter.numel() for parameter in self._trained])
                for parameter, values in zip(self._trained, parts, strict=True):
                    parameter.copy_(values.view_as(parameter))

    def close(self) -> None:
        """Wait for the other hosts, so that none loses its connection while it still receives."""
        self._torch.distributed.barrier()


def main(job: dict[str, Any]) -> None:
    """Train on the job's samples in their order, and append a line for each step to its `metrics` file."""
    torch, datasets, transformers, trl = map(importlib.import_module, ("torch", "datasets", "transformers", "trl"))
    exchanges: list[Exchange] = []

    class Clock(transformers.TrainerCallback):
        began_s = 0.0

        def on_train_begin(self, *_: object, model: Any, **__: object) -> None:
            if job["exchange"]:
                exchanges.append(Exchange(model, job["exchange"]))

        def on_step_begin(self, *_: object, **__: object) -> None:
            self.began_s = time.time()

        def on_log(self, _: object, state: Any, *__: object, logs: dict[str, float], **___: object) -> None:
            if "loss" in logs:  # reading the loss has waited for the GPU
                for exchange in exchanges:
                    exchange.after_step(state.global_step)
                _write_step(Path(job["metrics"]), state.global_step, self.began_s, logs["loss"])

    class Trainer(trl.SFTTrainer):
        def create_scheduler(self, num_training_steps: int, optimizer: Any = None) -> Any:
            factors = [*job["lr_factors"], 0.0]
            self.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer or self.optimizer, lambda at: factors[at])
            return self.lr_scheduler

        def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
            if not exchanges:
                return super().training_step(model, inputs, num_items_in_batch)
            # Dividing by the hosts' mean number of labels makes their mean gradient that of the global batch.
            labels = torch.tensor(job["exchange"]["mean_labels"][self.state.global_step])
            with exchanges[0].micro_batch(is_last=self.accelerator.sync_gradients):
                return super().training_step(exchanges[0].module, inputs, labels)

    settings = job["settings"]
    if job["checkpointing"] is not None:
        names = {field.name for field in dataclasses.fields(trl.SFTConfig)}
        name = "activation_checkpointing" if "activation_checkpointing" in names else "gradient_checkpointing"
        settings[name] = job["checkpointing"]
    transformers.set_seed(0)  # All hosts must draw the same adapters.
    lora = importlib.import_module("peft").LoraConfig(**job["lora"]) if job["lora"] else None
    data = datasets.Dataset.from_list(job["samples"])
    arguments = trl.SFTConfig(**settings)
    trainer = Trainer(job["model"], arguments, train_dataset=data, peft_config=lora, callbacks=[Clock()])
    if job.get("adapters"):
        model = trainer.model.get_base_model()
        for name, tensor in importlib.import_module("safetensors.torch").load_file(job["adapters"]).items():
            model.get_parameter(name).detach().copy_(tensor)
    trainer.train()
    if job.get("validation"):
        _write_evaluation(Path(job["metrics"]), trainer, job["validation"])
    for exchange in exchanges:
        exchange.close()
    if not settings["use_cpu"]:
        sys.stdout.write(f"\npeak GPU bytes {torch.get_device_module().max_memory_allocated()}\n")


def _write_step(path: Path, step: int, began_s: float, loss: float) -> None:
    """Append a `StepRecord`. Its token count of 1 gives the losses of all hosts the same weight."""
    now_s = time.time()
    record = {"kind": "step", "attempt": 1, "step": step, "time_s": now_s, "step_s": now_s - began_s, "loss": loss}
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps(record | {"tokens": 1, "phases": {}, "wire_bytes": 0, "lr": 0.0}) + "\n")


def _write_evaluation(path: Path, trainer: Any, samples: list[dict[str, list[int]]]) -> None:
    """Append an `EvalRecord` with the mean loss per label, which is how TrainingKit averages."""
    torch = importlib.import_module("torch")
    began_s = time.time()
    model = trainer.model.eval()
    losses = []
    for sample in samples:
        with torch.no_grad():
            logits = model(input_ids=torch.tensor([sample["input_ids"]], device=model.device)).logits
        labels = torch.tensor(sample["labels"][1:], device=model.device)
        is_labeled = labels >= 0
        losses.append(torch.nn.functional.cross_entropy(logits[0, :-1].float(), labels, reduction="none")[is_labeled])
    record = {"kind": "eval", "attempt": 1, "step": trainer.state.global_step, "samples": len(samples)}
    record["metrics"] = {"loss": torch.cat(losses).mean().item()}
    record["time_s"] = time.time()
    record["seconds"] = record["time_s"] - began_s
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps(record) + "\n")


if __name__ == "__main__":
    main(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8")))
