"""`train` replaces the Trainer's loop, so it refuses a subclass whose own version of the loop would have an effect."""

import pytest
import torch
import transformers

from trainingkit.core.errors import ConfigError
from trainingkit.integrations.unchanged.settings import check_trainer


class DistributedParallelMixin:
    __module__ = "axolotl.core.trainers.mixins.distributed_parallel"

    def _clip_grad_norm(self, model): ...


class AxolotlTrainer(DistributedParallelMixin, transformers.Trainer):
    __module__ = "axolotl.core.trainers.base"

    def _run_epoch(self, model, epoch, train_dataloader, **kwargs): ...


class OwnLoop(transformers.Trainer):
    def _run_epoch(self, model, epoch, train_dataloader, **kwargs): ...


class AxolotlOnOwnLoop(AxolotlTrainer, OwnLoop): ...


@pytest.fixture
def arguments(tmp_path):
    return transformers.TrainingArguments(tmp_path, use_cpu=True, report_to="none")


def test_axolotl_is_refused_only_if_it_balances_labels(arguments):
    trainer = AxolotlTrainer(torch.nn.Linear(1, 1), arguments)
    check_trainer(trainer, is_shared=True)
    arguments.balance_labels = True
    with pytest.raises(ConfigError, match="balance_labels"):
        check_trainer(trainer, is_shared=True)


@pytest.mark.parametrize("kind", [OwnLoop, AxolotlOnOwnLoop])
def test_any_other_override_of_the_loop_is_refused(kind, arguments):
    with pytest.raises(ConfigError, match="overrides `_run_epoch`"):
        check_trainer(kind(torch.nn.Linear(1, 1), arguments), is_shared=True)
