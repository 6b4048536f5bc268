"""The private names of transformers' Trainer and of TRL's trainers that `integrations.unchanged` needs."""

from __future__ import annotations

import contextlib
import inspect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Any

RUN_EPOCH = "_run_epoch"
"""The method that is replaced. It receives everything by keyword."""
LOOP_METHODS = ("_inner_training_loop", RUN_EPOCH, "_clip_grad_norm")
CONDITIONAL_OVERRIDES = {
    ("axolotl.core.trainers.base", RUN_EPOCH): "balance_labels",
    # It also acts under FSDP and expert parallelism, which need a distributed mode of Accelerate. That is refused.
    ("axolotl.core.trainers.mixins.distributed_parallel", "_clip_grad_norm"): "parallelism_config",
}
"""Overrides of `LOOP_METHODS`, by module and name, that only call `super()` unless this training argument is set."""
SAVE_CHECKPOINT, PUSH_CHECKPOINT = "_save_checkpoint", "_push_from_checkpoint"
GET_LEARNING_RATE = "_get_learning_rate"
PREPARE_INPUTS, GENERATE, SCORE = "_prepare_inputs", "_generate_single_turn", "_calculate_rewards"
ROLLOUTS, MICRO_STEP = "_buffered_inputs", "_step"
"""An online trainer's generated micro-batches, and its count of all micro-batches so far."""
TOKEN_COUNT = "_total_train_tokens"
START_COUNTERS = ("_globalstep_last_logged", "_initial_global_step", "_initial_num_input_tokens_seen", MICRO_STEP)
"""Attributes whose initial values depend on the checkpoint from which a Trainer resumes."""
LOSS_METHODS = ("training_step", "compute_loss", "_compute_loss", PREPARE_INPUTS)
LOSS_OBJECTS = ("compute_loss_func", "label_smoother", "compute_loss_context_manager", "_prepare_input")
"""The other callables of a Trainer that run in a training pass."""
LOSS_WORDS = ("loss", "forward", "logp", "log_prob", "entropy", "mask", "concatenated")
"""Parts of the names of the methods that TRL's losses call."""
METRICS = "_metrics"
LOG_SAVE_EVALUATE = "_maybe_log_save_evaluate"
STEP_ATTRIBUTES = ("current_gradient_accumulation_steps", METRICS, TOKEN_COUNT, MICRO_STEP, ROLLOUTS)
"""The attributes that the libraries change in every step."""

NEEDED_NAMES = (
    *LOOP_METHODS,
    SAVE_CHECKPOINT,
    PUSH_CHECKPOINT,
    PREPARE_INPUTS,
    GET_LEARNING_RATE,
    "_globalstep_last_logged",
    "_load_best_model",
    "_load_rng_state",
    LOG_SAVE_EVALUATE,
    "_tr_loss",
    "_track_num_input_tokens",
)
"""The private methods and attributes that every Trainer must have."""
NEEDED_PARAMETERS = {
    RUN_EPOCH: (
        *("model", "epoch", "train_dataloader", "steps_in_epoch", "steps_trained_in_current_epoch"),
        *("trial", "ignore_keys_for_eval", "start_time", "resume_from_checkpoint"),
    ),
    LOG_SAVE_EVALUATE: (
        *("tr_loss", "grad_norm", "model", "trial", "epoch"),
        *("ignore_keys_for_eval", "start_time", "learning_rate"),
    ),
}


def missing_names(kind: type) -> list[str]:
    """Return the needed names and parameters that a Trainer class lacks.

    Some attributes exist only during training, so a name also counts if a method of the Trainer refers to it.
    """
    base = next(each for each in reversed(kind.__mro__) if each.__name__ == "Trainer")
    methods = [inspect.unwrap(each) for _, each in inspect.getmembers(base, inspect.isfunction)]
    known = {*dir(base), *(name for each in methods for name in each.__code__.co_names)}
    missing = [name for name in NEEDED_NAMES if name not in known]
    for method, needed in NEEDED_PARAMETERS.items():
        if hasattr(base, method):
            parameters = inspect.signature(getattr(base, method)).parameters
            if all(each.kind is not each.VAR_KEYWORD for each in parameters.values()):
                missing += [f"{method}({name})" for name in needed if name not in parameters]
    return missing


def missing_online_names(trainer: Any) -> list[str]:
    """Return what one of TRL's online trainers lacks for sharing its generation."""
    missing = [name for name in (GENERATE, SCORE, ROLLOUTS, MICRO_STEP) if not hasattr(trainer, name)]
    if not missing:
        try:
            inspect.signature(getattr(trainer, GENERATE)).bind_partial("prompt_ids", "images", "multimodal_fields")
        except TypeError:
            return [f"{GENERATE}(prompt_ids, images, multimodal_fields)"]
    return missing


def has_media(images: Any, later_arguments: Sequence[Any]) -> bool:
    """Return whether the prompts in a call of `GENERATE` have more than text.

    Before TRL 1.21, the argument after `images` is a mapping of the processor's outputs.
    """
    return bool(images) or any(argument for argument in later_arguments if isinstance(argument, Mapping))


@contextlib.contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Set an attribute of an object or a class inside this context."""
    was_own, previous = name in vars(owner), vars(owner).get(name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        if was_own:
            setattr(owner, name, previous)
        else:
            delattr(owner, name)


def has_reentrant_checkpointing(modules: Iterable[Any]) -> bool:
    """Return whether transformers may recompute any of these modules in a backward pass of its own."""
    tables: Any = map(vars, modules)
    functions: set[Any] = set(map(dict.get, tables, repeat("_gradient_checkpointing_func")))
    return any(getattr(each, "keywords", {}).get("use_reentrant") is not False for each in functions - {None})


def trl_names(trainer: Any) -> set[str]:
    """Return the names of TRL's public trainers among the trainer's classes, without importing TRL."""
    names = {each.__name__ for each in type(trainer).__mro__ if each.__module__.startswith("trl.")}
    return {name for name in names if not name.endswith("BaseTrainer")}


def steps_at_end_of_stream() -> bool:
    """Return whether the Trainer takes a step on a stream's last micro-batches. Older versions carry them over."""
    from transformers import Trainer

    return "do_sync_step = True" in inspect.getsource(getattr(Trainer, RUN_EPOCH))


def running_loss(trainer: Any) -> Any:
    """Return the tensor that sums the losses since the last log entry."""
    return trainer._tr_loss


def steps_since_log(trainer: Any) -> int:
    """Return the number of steps since the last log entry."""
    return trainer.state.global_step - trainer._globalstep_last_logged


def pending_metrics(trainer: Any, mode: str = "train") -> dict[str, list[Any]]:
    """Return the table in which TRL collects one value per micro-batch. Other trainers get a temporary one."""
    stored = getattr(trainer, "_stored_metrics", None)  # The name in DPO before TRL 0.29, and in its relatives.
    if isinstance(stored, defaultdict):
        return stored[mode]
    metrics = getattr(trainer, "_metrics", None)
    is_trl = isinstance(metrics, dict) and isinstance(metrics.get(mode), defaultdict)
    return trainer._metrics[mode] if is_trl else defaultdict(list)


def count_inputs(trainer: Any, inputs: Any) -> None:
    """Add a micro-batch to the Trainer's counts of FLOPs and tokens."""
    trainer.current_flos += float(trainer.floating_point_ops(inputs))
    trainer._track_num_input_tokens(inputs)


def mark_optimizer_stepped(scheduler: Any) -> None:
    """Prevent a scheduler's warning about the order of calls. It watches accelerate's wrapper, which the Kit skips."""
    if hasattr(scheduler, "optimizer"):
        scheduler.optimizer._opt_called = True


def learning_rate(trainer: Any) -> float:
    """Return the learning rate that the Trainer would log."""
    return trainer._get_learning_rate()


def log_save_evaluate(trainer: Any, call: Mapping[str, Any], epoch: int, norm: float | None, lr: float | None) -> None:
    """Do what `trainer.control` asks for. `call` holds the arguments of `RUN_EPOCH`."""
    arguments = call["model"], call["trial"], epoch, call["ignore_keys_for_eval"], call["start_time"]
    trainer._maybe_log_save_evaluate(trainer._tr_loss, norm, *arguments, learning_rate=lr)


def load_random_state(trainer: Any, checkpoint: str) -> None:
    """Restore the random generators from one of the Trainer's checkpoints."""
    trainer._load_rng_state(checkpoint)


def load_best_model(trainer: Any) -> None:
    """Load the weights of `state.best_model_checkpoint`."""
    trainer._load_best_model()
