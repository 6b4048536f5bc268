"""A worker of `trainingkit train SCRIPT`: `python -m MODULE SCRIPT [ARGUMENTS]`.

It does not import transformers before the script does, because a script may first set variables such as `HF_HOME`.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import sys
from collections.abc import Callable, Iterator
from functools import partial, wraps
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.cluster.membership.membership import ELASTIC_VARIABLE, Elastic
from trainingkit.cluster.rank import find_place
from trainingkit.compat.trainer import RUN_EPOCH, replaced
from trainingkit.config.script_settings import BEFORE_ATTACH, COPIED_RESULT_VARIABLE, launcher_settings
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.integrations.patching import after_import
from trainingkit.integrations.unchanged.epochs import TrainerLoop
from trainingkit.integrations.unchanged.outputs import Outputs, disable_saving
from trainingkit.integrations.unchanged.settings import check_arguments, check_trainer, kit_config, open_kit, refusal
from trainingkit.launch import script_worker
from trainingkit.launch.program import find_program
from trainingkit.trainer.session.session import OWN_GPU_VARIABLE
from trainingkit.trainer.state.rng import preserved_random_state, seed_all

RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", ELASTIC_VARIABLE)
_USES_ATTACH = re.compile(rb"^[^#\n]*(\b(tk|trainingkit)\.attach\(|from trainingkit\S* import .*\battach\b)", re.M)


def main(script: str, *arguments: str) -> None:
    """Run the script as `__main__`."""
    program = find_program([script, *arguments], Path.cwd())
    script_worker.main(script, *arguments, around=_supervised(program.path))


@contextlib.contextmanager
def _supervised(script: Path) -> Iterator[None]:
    if _USES_ATTACH.search(script.read_bytes()):  # Such a script may read its rank before it calls `attach`.
        yield
        return
    with contextlib.ExitStack() as undo:
        worker = Worker(script.absolute(), undo)
        yield
    if not worker.has_trained:
        raise _no_trainer_error("it ended without calling either")


class Worker:
    """Makes this process look like the only one, and takes over the training of any Trainer, until `undo` is closed."""

    def __init__(self, script: Path, undo: contextlib.ExitStack) -> None:
        place, elastic = find_place(), Elastic.from_environment()
        self.has_trained = False
        self._undo, self._calls, self._local_rank = undo, 0, place.local_rank
        self._has_hosts = elastic.max_hosts != 1 if elastic else place.world_size > place.local_world_size
        self._trains_repeatedly = self._has_hosts and _trains_repeatedly(script)
        self._is_shared = self._has_hosts or place.world_size > 1
        is_first = place.rank == 0 and not (elastic and elastic.join) and COPIED_RESULT_VARIABLE not in os.environ
        self._outputs = Outputs(undo, reports=is_first)
        self._hidden = {name: os.environ.pop(name) for name in RANK_VARIABLES if name in os.environ}
        undo.callback(os.environ.update, self._hidden)
        if self._is_shared:
            _show_one_gpu(place.local_rank)
            undo.enter_context(_hidden_process_group())
        # Without this, an unseeded script would build other weights or splits on each host, and after each restart.
        seed_all(int(launcher_settings().get("run", {}).get("seed", 0)))
        undo.enter_context(register_optimizer_step_pre_hook(self._refuse_own_loop))
        BEFORE_ATTACH.append(self._yield_to_attach)
        undo.callback(BEFORE_ATTACH.clear)
        undo.enter_context(after_import("transformers.training_args", self._patch_arguments))
        undo.enter_context(after_import("transformers.trainer", self._patch_trainer))

    def _yield_to_attach(self) -> None:
        self.has_trained = True
        self._undo.close()

    def _refuse_own_loop(self, optimizer: object, *_: object) -> None:
        if not self.has_trained and (self._is_shared or "transformers.trainer" not in sys.modules):
            raise _no_trainer_error(f"a loop of its own that calls {type(optimizer).__name__}.step")

    def _patch_arguments(self, module: Any) -> None:
        original = module.TrainingArguments.__post_init__

        def post_init(args: Any) -> None:
            check_arguments(args)  # before transformers asks for a package that would not help
            original(args)

        self._undo.enter_context(replaced(module.TrainingArguments, "__post_init__", post_init))

    def _patch_trainer(self, module: Any) -> None:
        original = module.Trainer.train

        @wraps(original)
        def train(trainer: Any, *arguments: Any, **keywords: Any) -> Any:
            return self._train(trainer, partial(original, trainer, *arguments, **keywords))

        self._undo.enter_context(replaced(module.Trainer, "train", train))
        self._outputs.guard_hub(module.Trainer)

    def _train(self, trainer: Any, train: Callable[[], Any]) -> Any:
        if self._trains_repeatedly or (self._calls and self._has_hosts):
            raise refusal("A second call of `train()`", "Give each stage its own script.", is_shared=True)
        check_trainer(trainer, is_shared=self._is_shared)
        self.has_trained, self._calls = True, self._calls + 1
        with self._outputs.during_training(trainer), replaced(trainer, RUN_EPOCH, partial(self._run_epochs, trainer)):
            try:
                result = train()
            except TrainingKitError:
                if self._has_hosts:  # A spare, or a host that is refused, excluded or cut off, ends this way.
                    disable_saving(trainer)
                raise
        if self._local_rank:  # The first worker of each host runs the rest of the script.
            raise SystemExit(0)
        return result

    def _run_epochs(self, trainer: Any, **call: Any) -> None:
        config = kit_config(trainer, self._calls)
        os.environ.update(self._hidden if self._calls == 1 else {})
        try:
            with preserved_random_state():
                kit = open_kit(trainer, config)
        finally:
            for name in self._hidden:
                os.environ.pop(name, None)
        with kit:
            if self._calls > 1:
                kit.loop.stop.install(kit.folder.parent / kit.session.run.stop.name)
                if self._is_shared:
                    kit.event("script", "Only the first call of train() uses all workers. This one runs on the first.")
            TrainerLoop(trainer, call, kit, self._outputs).run()
        self._local_rank = kit.session.place.local_rank  # The first worker may have died.
        if kit.stopped:
            disable_saving(trainer)
            raise SystemExit(kit.exit_code)


def _trains_repeatedly(script: Path) -> bool:
    """Return whether one block of the script plainly calls a trainer twice, so that it can be refused at the start."""
    for node in ast.walk(ast.parse(script.read_bytes())):
        values = [each.value for each in ast.iter_child_nodes(node) if isinstance(each, ast.Expr | ast.Assign)]
        calls = sum(bool(re.match(r"(?i)\w*trainer\w*\.train\(", ast.unparse(each))) for each in values)
        if calls > 1 and not isinstance(node, ast.If):
            return True
    return False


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


def _show_one_gpu(local_rank: int) -> None:
    """Hide the other workers' GPUs, since a Trainer that sees several uses them all."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    own = str(local_rank) if visible is None else "".join(visible.split(",")[local_rank : local_rank + 1])
    os.environ.update({"CUDA_VISIBLE_DEVICES": own, OWN_GPU_VARIABLE: "1"})


def _no_trainer_error(found: str) -> ConfigError:
    return ConfigError(
        "The script uses neither a transformers Trainer nor `trainingkit.attach`.",
        field="SCRIPT",
        found=found,
        expected="a call of Trainer.train or of attach",
        next_step="Run a DDP, Accelerate or Lightning script with `trainingkit launch --hosts N --invite SCRIPT`, "
        "or add `attach` to its loop (docs/tutorials/attach.md).",
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
