"""Translate a Trainer's arguments into a `Kit`, and refuse unsupported features."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable
from typing import Any

from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.compat import trainer as private
from trainingkit.config.local_settings import covered_by, flatten
from trainingkit.config.recipe import KitConfig, load_kit_config
from trainingkit.config.script_settings import SETTINGS_VARIABLE, launcher_settings
from trainingkit.config.sections import AUTO_BALANCE, NO_BALANCE
from trainingkit.core import outcome, toml
from trainingkit.core.bucket_state import own_url
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_names
from trainingkit.core.urls import check_url, is_url
from trainingkit.integrations.unchanged.batches import describe_dataset
from trainingkit.integrations.unchanged.libraries import check_libraries, check_private_names
from trainingkit.integrations.unchanged.parameters import trained_module
from trainingkit.integrations.unchanged.probing import COMPARED_ELEMENTS
from trainingkit.integrations.unchanged.rollouts import SINGLE_WORKER_FEATURES, is_online
from trainingkit.integrations.unchanged.state import TrainerSchedule
from trainingkit.integrations.unchanged.user_code import UserCode, is_library_code
from trainingkit.integrations.unchanged.user_state import UserState
from trainingkit.optim.check_optimizer import check_optimizer, check_steps_without_closure
from trainingkit.recovery.pretrained import mark_pretrained
from trainingkit.sync.loop_contract import TRAINER_SCRIPT
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session.agreement import check_ranks_agree
from trainingkit.trainer.session.session import Session, open_session
from trainingkit.trainer.state.train_state import Driver

REFUSED_ARGUMENTS = {
    "deepspeed": "DeepSpeed",
    "fsdp": "FSDP",
    "parallelism_config": "Model parallelism",
    "use_vllm": "vLLM",
    "auto_find_batch_size": "A search for the batch size",
    "enable_jit_checkpoint": "The Trainer's own signal handler",
    "use_adaptive_entropy": "Adaptive entropy control",
}
SPLITTING_ARGUMENTS = ("deepspeed", "fsdp", "parallelism_config")
REFUSED_OPTIMIZERS = ("lomo", "layerwise", "galore", "apollo", "schedule_free")
"""These update the weights outside `step`, or have a state that snapshots cannot store."""
TRAINER_OWNED_SETTINGS = ("step.accumulate", "step.clip_norm", "step.spikes", "batch", "precision", "memory")
TRAINER_OWNED_SETTINGS += ("run.steps", "run.compile", "run.fused_kernels")
COMPARED_ARGUMENTS = ("seed", "data_seed", "train_batch_size", "gradient_accumulation_steps", "learning_rate")
COMPARED_ARGUMENTS += ("lr_scheduler_type", "warmup_steps", "weight_decay", "loss_type", "beta", "num_generations")


def refusal(subject: str, advice: str, *, is_shared: bool = False) -> ConfigError:
    """Build the error for an unsupported feature. `is_shared` means that it works with a single worker."""
    if is_shared:
        problem = "cannot be shared between workers"
        alternative = "run the script with one worker and without --invite"
    else:
        problem = "does not work with `trainingkit train SCRIPT`"
        alternative = "start the script without TrainingKit"
    return ConfigError(f"{subject} {problem}.", next_step=f"{advice} Otherwise, {alternative}.")


def check_arguments(args: Any) -> None:
    """Raise ConfigError if `TrainingArguments` ask for something that cannot work."""
    check_libraries()
    if args.output_dir and is_url(args.output_dir):
        url = check_url(args.output_dir, field="output_dir")
        raise ConfigError(
            "A Trainer writes its `output_dir` as a local folder, so it cannot be a URL.",
            field="output_dir",
            found=url,
            next_step=f"Name a local folder there. To keep the snapshots in the bucket: trainingkit train --set "
            f"run.folder={url} --resume SCRIPT",
        )
    for name, feature in REFUSED_ARGUMENTS.items():
        if getattr(args, name, None):
            advice = f"Remove `{name}` from the script's arguments."
            if name in SPLITTING_ARGUMENTS:
                advice += ' To split the model over each host\'s GPUs, pass device_map="auto" to from_pretrained.'
            raise refusal(f"{feature} (`{name}`)", advice)
    optimizer = str(getattr(args.optim, "value", args.optim))
    if any(name in optimizer for name in REFUSED_OPTIMIZERS):
        raise refusal(f"The optimizer {optimizer!r}", "Set `optim` to another one, such as 'adamw_torch'.")


def check_trainer(trainer: Any, *, is_shared: bool) -> None:
    """Raise ConfigError if this trainer would not give the result of its plain run."""
    check_arguments(trainer.args)
    check_private_names(trainer)
    kind = type(trainer)
    backend = trainer.accelerator.distributed_type.value
    if backend != "NO":
        raise refusal(f"Accelerate's {backend} mode", "Remove the variables or the code that select it.")
    for name in private.LOOP_METHODS:
        _check_loop_method(trainer, name)
    if any(type(each).__module__.startswith("trainingkit.") for each in trainer.callback_handler.callbacks):
        raise refusal("The callback `Compress`", "Remove it, since this command compresses gradients itself.")
    if hasattr(trainer, private.ROLLOUTS) and not is_online(trainer):
        raise refusal(kind.__name__, "Of the trainers that buffer generations, use GRPOTrainer or RLOOTrainer.")
    if is_shared and is_online(trainer):
        for name in SINGLE_WORKER_FEATURES:
            if getattr(trainer, name, None):
                raise refusal(f"Generation with `{name}`", "Remove that argument.", is_shared=True)


def _check_loop_method(trainer: Any, name: str) -> None:
    """Raise ConfigError if a subclass changes this part of the loop, which is replaced."""
    import transformers

    kind = type(trainer)
    for owner in kind.__mro__:
        if name not in vars(owner):
            continue
        if vars(owner)[name] is getattr(transformers.Trainer, name):
            return
        argument = private.CONDITIONAL_OVERRIDES.get((owner.__module__, name))
        if argument is None:
            raise refusal(f"{kind.__name__}, which overrides `{name}`,", "Override `training_step` instead.")
        if getattr(trainer.args, argument, None):
            raise refusal(f"`{argument}`", "Remove that setting, or use `trainingkit launch`.")


def kit_config(trainer: Any, call_number: int) -> KitConfig:
    """Return the settings for one call of `train`. Each call after the first gets a folder inside the run folder."""
    args = trainer.args
    given = launcher_settings()
    # Online trainers compare the probabilities of their passes with those of generation, which needs equal weights.
    local_steps = {"max_every": 1} if is_online(trainer) else {}
    own: toml.Table = {
        "run": {"steps": trainer.state.max_steps, "device": args.device.type},
        "batch": {"global": args.train_batch_size * args.gradient_accumulation_steps},
        "step": {"clip_norm": max(0.0, args.max_grad_norm or 0.0)},
        "sync": {**local_steps, "timeout_s": args.ddp_timeout, "join_s": args.ddp_timeout},
        "snapshot": {"every": "5min"},
    }
    config = load_kit_config(toml.overlay(own, given))
    conflicts = [key for key in flatten(given) if covered_by(key, TRAINER_OWNED_SETTINGS)]
    if conflicts or config.run.device != args.device.type:
        raise ConfigError(
            "A Trainer script takes this setting from its TrainingArguments.",
            field=next(iter(conflicts), "run.device"),
            next_step="Remove it from the command. To change it, start a new run with other TrainingArguments.",
        )
    if isinstance(config.balance, str) and config.balance not in (AUTO_BALANCE, NO_BALANCE):
        raise refusal("A cluster file in `balance`", "Remove the setting, since the first step measures the speeds.")
    if args.load_best_model_at_end and config.run.folder and own_url(RunFolder(config.run.folder)):
        raise ConfigError(
            "`load_best_model_at_end` needs the Trainer's own checkpoints, which are not uploaded to the run's bucket.",
            field="run.folder",
            next_step="Remove that argument from the script, or keep the run and `output_dir` on a persistent disk.",
        )
    if call_number > 1 and config.run.folder:
        run = config.run.model_copy(update={"folder": config.run.folder / f"train-{call_number}"})
        return config.model_copy(update={"run": run})
    return config


@cpu_default_device()
def open_kit(trainer: Any, config: KitConfig, before_join: Callable[[nn.Module, Session], None]) -> Kit:
    """Start, resume or join the run with the Trainer's model, optimizer and scheduler.

    Args:
        before_join: Called on a joining worker with the trained module, before it asks for admission.
    """
    from trainingkit.report.page import print_run_and_report

    optimizer = _unwrap_optimizer(trainer.optimizer)
    step = trainer.state.global_step
    inputs: dict[str, object] = {"train_dataset": describe_dataset(trainer.train_dataset)}
    inputs |= {name: str(getattr(trainer.args, name, None)) for name in COMPARED_ARGUMENTS}
    inputs["max_steps"] = trainer.state.max_steps
    if trainer.eval_dataset is not None:
        inputs["eval_dataset"] = describe_dataset(trainer.eval_dataset)
    if labels := getattr(getattr(trainer.model, "config", None), "id2label", None):
        inputs["id2label"] = _describe_labels(labels)
    reference = getattr(trainer, "ref_model", None)
    if reference is not None:
        inputs["ref_model"] = _digest_signs(reference)
    module = trained_module(trainer.model, optimizer)
    mark_pretrained(module, _constant_parameters(trainer, module, optimizer))
    session = dataclasses.replace(open_session(config, joins=SETTINGS_VARIABLE in os.environ), inputs=inputs)
    try:
        check_ranks_agree(inputs | {"the step of resume_from_checkpoint": step}, session.control_group)
        rate = TrainerSchedule(trainer.lr_scheduler, optimizer)
        keeps_gradients = _may_keep_gradients(trainer, optimizer)
        driver = Driver(
            runs_user_code=True,
            keeps_gradients=keeps_gradients,
            deals_samples=True,
            shows_progress=True,
            accumulates=trainer.args.gradient_accumulation_steps > 1,
            contract=TRAINER_SCRIPT,
        )
        if session.joins is not None:
            before_join(module, session)
        return Kit(
            session, module, optimizer, config, rate=rate, first_step=step, on_close=print_run_and_report, driver=driver
        )
    except BaseException as error:
        outcome.write_setup_failure(session.run, session.rank, error)
        session.fail()
        raise


def _may_keep_gradients(trainer: Any, optimizer: Optimizer) -> bool:
    """Return whether user code sees the `.grad` tensors, and so may keep them beyond their step."""
    events = "on_pre_optimizer_step", "on_optimizer_step"
    observers = [getattr(each, event, None) for each in trainer.callback_handler.callbacks for event in events]
    if not all(map(is_library_code, [type(optimizer), *observers])):
        return True
    return bool(UserState(trainer, UserCode(trainer)).side_effect)


def _describe_labels(id2label: dict[Any, Any]) -> str:
    pairs = sorted(f"{number}={name}" for number, name in id2label.items())
    return f"{format_names(pairs, 5)}, checksum {combined_digest(pairs)[:8]}"


def _digest_signs(model: nn.Module) -> str:
    """Identify a model by the signs of some weights, which do not depend on the dtype in which a host loads it."""
    weights = [each.detach().flatten() for each in model.parameters() if each.is_floating_point() and not each.is_meta]
    return combined_digest(tensor_digest(each[:: len(each) // COMPARED_ELEMENTS | 1].signbit()) for each in weights)


def _unwrap_optimizer(optimizer: Any) -> Optimizer:
    while type(optimizer).__module__.startswith("accelerate."):
        optimizer = optimizer.optimizer
    check_optimizer(optimizer)
    check_steps_without_closure(optimizer)
    if callable(getattr(optimizer, "eval", None)):
        raise refusal(f"The optimizer {type(optimizer).__name__}", "Use one that needs no `eval()`, such as AdamW.")
    return optimizer


def _constant_parameters(trainer: Any, module: nn.Module, optimizer: Optimizer) -> list[str]:
    """Return the parameters that every host can load itself, and that snapshots therefore omit."""
    code = [type(each) for each in (trainer, trainer.model, *trainer.callback_handler.callbacks)]
    if not hasattr(trainer.model, "peft_config") and not all(map(is_library_code, code)):
        return []  # The script may unfreeze layers later, or keep a moving average in them.
    optimized = {each for group in optimizer.param_groups for each in group["params"]}
    adapters = set(getattr(trainer.model, "peft_config", ()))  # A frozen adapter may follow the trained one.
    return [
        name
        for name, parameter in module.named_parameters()
        if not (parameter.requires_grad or adapters.intersection(name.split(".")))
        and (adapters or parameter not in optimized)
    ]
