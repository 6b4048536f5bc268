"""A worker of `trainingkit train SCRIPT`: `python -m MODULE SCRIPT [ARGUMENTS]`.

It does not import transformers before the script does, because a script may first set variables such as `HF_HOME`.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.cluster.garbage_collection import defer_full_collections

if __name__ == "__main__":  # before the slow imports
    defer_full_collections()

import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.cluster.membership.membership import ELASTIC_VARIABLE, Elastic
from trainingkit.cluster.rank import find_place
from trainingkit.compat.trainer import RUN_EPOCH, replaced
from trainingkit.config.script_settings import BEFORE_ATTACH, COPIED_RESULT_VARIABLE, launcher_settings
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import print_line
from trainingkit.integrations.patching import after_import, wrapped
from trainingkit.integrations.scripts.workers import script_worker
from trainingkit.integrations.scripts.workers.hand_over import WorkerExit
from trainingkit.integrations.unchanged.early_checks import JoinerCheck
from trainingkit.integrations.unchanged.epochs import TrainerLoop
from trainingkit.integrations.unchanged.full_disk import retrying_checkpoints
from trainingkit.integrations.unchanged.local_workers import LocalWorkers
from trainingkit.integrations.unchanged.outputs import Outputs, disable_saving
from trainingkit.integrations.unchanged.repetition import will_train_again
from trainingkit.integrations.unchanged.settings import check_arguments, check_trainer, kit_config, open_kit, refusal
from trainingkit.integrations.unchanged.uploads import Uploads
from trainingkit.launch.workers.program import find_program
from trainingkit.trainer.state.rng import preserved_random_state, seed_all

RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", ELASTIC_VARIABLE)
PLAIN_TRAINER_WARNING = (
    "Warning: TrainingKit does not manage this Trainer, because the script also has code that uses `attach`. The "
    "Trainer gets no compression, snapshots or joining hosts, and `--set` does not apply to it. To change that, move "
    "the code that uses `attach` to another file."
)


def main(script: str, *arguments: str) -> None:
    """Run the script as `__main__`."""
    program = find_program([script, *arguments], Path.cwd())
    script_worker.main(script, *arguments, around=_supervised((program.launched or program).path))


@contextlib.contextmanager
def _supervised(script: Path) -> Iterator[None]:
    if script_worker.uses_attach(script):  # Such a script may read its rank before it calls `attach`.
        with _warn_if_trainer_is_not_taken_over():
            yield
        return
    with contextlib.ExitStack() as undo:
        worker = Worker(undo)
        yield
    if worker.has_begun_training:
        return
    if not worker.has_trainer:
        raise _no_trainer_error("it ended without calling either in its own process")
    print_line("Note: The script did not call `train()`, so it ran as it does under `python`.")


@contextlib.contextmanager
def _warn_if_trainer_is_not_taken_over() -> Iterator[None]:
    """Warn on each host when a Trainer starts training in a script that is not taken over."""
    is_first_on_host = find_place().local_rank == 0

    def train(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        if is_first_on_host:
            print_line(PLAIN_TRAINER_WARNING)
        return original(*arguments, **keywords)

    def patch_trainer(module: Any) -> None:
        undo.enter_context(wrapped(module.Trainer, "train", train))

    with contextlib.ExitStack() as undo, after_import("transformers.trainer", patch_trainer):
        yield


class Worker:
    """Makes this process look like the only one, and takes over the training of any Trainer, until `undo` is closed."""

    def __init__(self, undo: contextlib.ExitStack) -> None:
        place = find_place()
        elastic = Elastic.from_environment()
        self.has_begun_training = False
        self.has_trainer = False
        self._undo = undo
        self._calls = 0
        self._local_rank = place.local_rank
        self._has_hosts = elastic.max_hosts != 1 if elastic else place.world_size > place.local_world_size
        self._is_shared = self._has_hosts or place.world_size > 1
        is_first = place.rank == 0 and not (elastic and elastic.is_joiner) and COPIED_RESULT_VARIABLE not in os.environ
        self._outputs = Outputs(undo, reports=is_first, is_first_on_host=place.local_rank == 0)
        self._uploads = Uploads(undo, lambda: self._outputs.reports)
        self._may_not_upload = self._is_shared or not is_first
        self._hidden = {name: os.environ.pop(name) for name in RANK_VARIABLES if name in os.environ}
        undo.callback(os.environ.update, self._hidden)
        self._local_workers: LocalWorkers | None = None
        if elastic and place.local_world_size > 1:
            self._local_workers = LocalWorkers(Path(elastic.reports), place.local_rank, undo)
        if self._is_shared:
            undo.enter_context(_hidden_process_group())
        # Without this, an unseeded script would build other weights or splits on each host, and after each restart.
        seed_all(int(launcher_settings().get("run", {}).get("seed", 0)))
        undo.enter_context(register_optimizer_step_pre_hook(self._refuse_own_loop))
        BEFORE_ATTACH.append(self._yield_to_attach)
        undo.callback(BEFORE_ATTACH.clear)
        for name, patch in self._list_patches():
            undo.enter_context(after_import(name, patch))

    def _list_patches(self) -> Iterator[tuple[str, Callable[[Any], None]]]:
        """Yield each module's name with a function that changes it."""
        yield "transformers.training_args", self._patch_arguments
        yield "transformers.trainer", self._patch_trainer
        if self._may_not_upload:
            yield "huggingface_hub.hf_api", self._uploads.guard_client
            yield "transformers.trainer", self._uploads.guard_trainer
            yield "datasets.dataset_dict", self._uploads.guard_classes
        if self._local_workers is not None:
            yield "accelerate.state", self._local_workers.patch_accelerate
            yield "transformers.training_args", self._local_workers.patch_arguments
            yield "transformers.trainer", self._local_workers.patch_trainer
            yield "transformers.integrations.accelerate", self._local_workers.patch_device_map

    def _yield_to_attach(self) -> None:
        self.has_begun_training = True
        self._undo.close()

    def _refuse_own_loop(self, optimizer: object, *_: object) -> None:
        if not self.has_begun_training and (self._is_shared or "transformers.trainer" not in sys.modules):
            raise _no_trainer_error(f"a loop of its own that calls {type(optimizer).__name__}.step")

    def _patch_arguments(self, module: Any) -> None:
        original = module.TrainingArguments.__post_init__

        def post_init(args: Any) -> None:
            check_arguments(args)  # before transformers asks for a package that would not help
            original(args)

        self._undo.enter_context(replaced(module.TrainingArguments, "__post_init__", post_init))
        if self._is_shared:  # With DataParallel, the batch would depend on each host's number of GPUs.
            count_gpus = module.TrainingArguments.n_gpu.fget
            at_most_one = property(lambda args: min(1, count_gpus(args)))
            self._undo.enter_context(replaced(module.TrainingArguments, "n_gpu", at_most_one))

    def _patch_trainer(self, module: Any) -> None:
        def init(original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
            self.has_trainer = True
            original(*arguments, **keywords)

        def train(original: Callable[..., Any], trainer: Any, *arguments: Any, **keywords: Any) -> Any:
            return self._train(trainer, partial(original, trainer, *arguments, **keywords))

        self._undo.enter_context(wrapped(module.Trainer, "__init__", init))
        self._undo.enter_context(wrapped(module.Trainer, "train", train))

    def _train(self, trainer: Any, train: Callable[[], Any]) -> Any:
        if self._has_hosts and (self._calls or will_train_again()):
            raise refusal("A second call of `train()`", "Give each stage or fold its own run.", is_shared=True)
        check_trainer(trainer, is_shared=self._is_shared)
        self.has_begun_training = True
        self._calls += 1
        if self._local_workers is not None:
            self._local_workers.announce_training()
        if self._may_not_upload:
            self._uploads.guard_classes()
        with self._outputs.during_training(trainer), replaced(trainer, RUN_EPOCH, partial(self._run_epochs, trainer)):
            try:
                result = train()
            except TrainingKitError:
                if self._has_hosts:  # A spare, or a host that is refused, excluded or cut off, ends this way.
                    disable_saving(trainer)
                raise
        if self._local_rank:  # The first worker of each host runs the rest of the script.
            raise WorkerExit(0)
        failpoint("script.trained")
        return result

    def _run_epochs(self, trainer: Any, **call: Any) -> None:
        config = kit_config(trainer, self._calls)
        joiner_check = JoinerCheck(trainer, call, config)
        if self._calls == 1:  # Only `open_kit` sees the rank's variables. Without them, a later call runs alone.
            os.environ.update(self._hidden)
        try:
            with preserved_random_state():
                kit = open_kit(trainer, config, joiner_check.run)
        except BaseException:
            joiner_check.undo()
            raise
        finally:
            for name in self._hidden:
                os.environ.pop(name, None)
        with kit, retrying_checkpoints(trainer, kit):
            if self._calls > 1:
                kit.loop.stop.install(kit.folder.parent / kit.session.run.stop.name)
                if self._is_shared:
                    kit.event("script", "Only the first call of train() uses all workers. This one runs on the first.")
            TrainerLoop(trainer, call, kit, self._outputs, joiner_check.savings).run()
        self._local_rank = kit.session.place.local_rank  # The first worker may have died.
        if kit.stopped:
            disable_saving(trainer)
            raise WorkerExit(kit.exit_code)


@contextlib.contextmanager
def _hidden_process_group() -> Iterator[None]:
    """Hide the Kit's default process group from the script and its libraries.

    Otherwise `save_pretrained` would write only on rank 0, and some losses would start collectives of their own. The
    caller's module decides, because the Kit's threads use the group while the script runs.
    """
    original = dist.is_initialized

    def is_initialized() -> bool:
        caller = sys._getframe(1).f_globals.get("__name__", "")
        return caller.startswith(("trainingkit.", "torch.distributed", "torch.nn.parallel")) and original()

    with replaced(dist, "is_initialized", is_initialized):
        yield


def _no_trainer_error(found: str) -> ConfigError:
    return ConfigError(
        "The script uses neither a transformers Trainer nor `trainingkit.attach`.",
        field="SCRIPT",
        found=found,
        expected="a call of Trainer.train or of attach",
        next_step="Run a DDP, Accelerate or Lightning script with `trainingkit launch --hosts N --invite SCRIPT`, "
        "or add `attach` to its loop (docs/guides/own-loop.md).",
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
