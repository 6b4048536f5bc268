"""Run the checks on the first batch before a join, instead of in a step for which all workers wait.

That needs a preview of the batch which leaves no trace, because the Trainer's loader must yield it again later. If the
script's own code could notice the preview or change the checks' result, they stay in the worker's first step.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import nn

from trainingkit.cluster.default_device import script_default_device
from trainingkit.config.recipe import KitConfig
from trainingkit.data.script_loaders import iter_samplers
from trainingkit.integrations.unchanged.batches import Position, StepReader
from trainingkit.integrations.unchanged.rollouts import is_online
from trainingkit.integrations.unchanged.samples import Samples, read_samples
from trainingkit.integrations.unchanged.savings import Savings, install_savings
from trainingkit.integrations.unchanged.script_pass import ScriptPass
from trainingkit.integrations.unchanged.user_code import is_library_code, package_of
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state import rng


class JoinerCheck:
    """Checks the savings of a joining worker while the others train.

    Args:
        call: The arguments with which the Trainer has asked for its first epoch.

    Attributes:
        savings: The installed savings, or None if they have not been checked.
    """

    def __init__(self, trainer: Any, call: Mapping[str, Any], config: KitConfig) -> None:
        self.savings: Savings | None = None
        self._trainer = trainer
        self._call = call
        self._config = config

    def run(self, trained: nn.Module, session: Session) -> None:
        """Check and install the savings, if the first batch can be previewed."""
        if self._config.script.int8:  # Its copies must be made from the weights that the join delivers.
            return
        script_pass = ScriptPass(self._trainer, self._call["model"], trained)
        samples = preview_first_batch(script_pass, self._call)
        if samples is not None:
            self.savings = install_savings(script_pass, samples, self._config, session)

    def undo(self) -> None:
        """Restore the model after a failed join."""
        if self.savings is not None:
            self.savings.close()


def preview_first_batch(script_pass: ScriptPass, call: Mapping[str, Any]) -> Samples | None:
    """Prepare for checks before the first step. Return its first micro-batch, or None if they must wait for the step.

    Args:
        call: The arguments with which the Trainer has asked for its first epoch.
    """
    trainer = script_pass.trainer
    loader = call["train_dataloader"]
    script_pass.code.refresh()
    if call["resume_from_checkpoint"] or not (_has_known_passes(script_pass) and _is_repeatable(trainer, loader)):
        return None
    generators = rng.find_generators(loader)
    states = rng.get_states(generators)
    with script_pass.without_side_effects(), script_default_device():
        batches, _ = StepReader(trainer, loader, call["steps_in_epoch"], Position(call["epoch"])).read()
    rng.set_states(generators, states)
    if not batches:
        return None
    script_pass.model.train()
    script_pass.state.back_up()
    return read_samples(trainer, batches[:1])[0]


def _has_known_passes(script_pass: ScriptPass) -> bool:
    """Return whether a pass before the first step runs like one inside it."""
    trainer = script_pass.trainer
    if is_online(trainer) or script_pass.code.reads_outputs:
        return False
    return all(is_library_code(getattr(each, "on_step_begin", None)) for each in trainer.callback_handler.callbacks)


def _is_repeatable(trainer: Any, loader: Any) -> bool:
    """Return whether reading from the loader changes only the random states that `preview_first_batch` restores."""
    dataset = loader.dataset
    collator = trainer.data_collator
    if package_of(type(dataset)) != "datasets" or not hasattr(dataset, "format"):  # A stream has no format.
        return False
    has_transform = dataset.format["type"] == "custom"
    has_own_generator = getattr(collator, "seed", None) is not None
    if has_transform or has_own_generator or trainer.args.dataloader_num_workers:
        return False
    readers = [type(trainer), trainer.get_batch_samples, collator, loader.collate_fn, *iter_samplers(loader)]
    return all(map(is_library_code, readers))
