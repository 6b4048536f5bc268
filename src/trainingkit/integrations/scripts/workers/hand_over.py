"""Follow a command to its trainer, and run that in the worker instead of a child process.

Many tools only parse their options, and then start Python, torchrun or `accelerate launch`. A launcher also runs in the
worker, so it reads its own options and files. Only its last act, the start of processes, is replaced.

Every other child is a helper, and starts as usual. A program that has begun to train hands over to nothing.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import os
import re
import shlex
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Literal, NoReturn

import torch
import torch.distributed as dist
from torch.distributed.elastic.utils.api import macros
from torch.distributed.launcher import api as torchrun
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.cluster.rank import Place
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.compat.trainer import replaced
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_line
from trainingkit.core.units import format_plural
from trainingkit.integrations.scripts.sharing.script_files import find_code
from trainingkit.integrations.scripts.workers.child_commands import ChildCommand, has_training_code
from trainingkit.integrations.scripts.workers.descendants import GROUP_THREADS, STORE_THREADS, DescendantWatcher
from trainingkit.launch.workers.program import DIRECT_ADVICE, Program

ACCELERATE_LAUNCHER = "accelerate.commands.launch"
USE_CPU = "ACCELERATE_USE_CPU"
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
MAX_REPEATS = 2
"""How often a program may be among the callers of itself. One that restarts with other variables needs two."""
_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE")
_OF_THE_JOB = re.compile(
    r"((LOCAL|GROUP|ROLE)_)?(RANK|WORLD_SIZE)|(MASTER|TORCHELASTIC|TRAININGKIT)_\w+|(GLOO|NCCL)_SOCKET_IFNAME"
)
_READ_AT_START = re.compile(r"LD_\w+|PYTHON(HASHSEED|OPTIMIZE|HOME|UTF8|IOENCODING)")
_BLOCKING_CALLS = (subprocess.run.__code__, subprocess.call.__code__)

Start = Literal["launcher", "exec", "blocking", "background"]
"""How a child is started. "blocking" means that the caller waits for it, and does not read its output."""


class HandOverError(ConfigError):
    """A command trains in a process that no worker can reach."""


class WorkerExit(SystemExit):
    """Ends a worker, including any command that has handed over to the program that raises it."""


class _Unwinding(BaseException):
    """Leaves a command without reaching its handlers of `Exception`."""


class HandOver:
    """Runs a program, and the trainer to which it hands over.

    Attributes:
        program: The program that is running, or the one that has failed.
    """

    def __init__(self, program: Program, place: Place) -> None:
        self.program = program
        self._place = place
        self._pid = os.getpid()
        self._callers: list[Program] = []
        self._failure: BaseException | None = None
        self._has_stepped = False
        self._has_trainer_ended = False
        self._undo = contextlib.ExitStack()
        self._variables: dict[str, str] = {}
        self._import_path = list(sys.path)
        self._console = sys.stdout
        self._notices: set[str] = set()
        self._watcher = DescendantWatcher(self._choose_forbidden_threads(), self._awaits_trainer, self._may_train)

    def run(self) -> None:
        """Run the program. If its trainer fails, raise the trainer's error, whatever the program makes of it.

        Raises:
            HandOverError: If another descendant creates a process group in the trainer's place.
        """
        self._variables = dict(os.environ)
        with self._undo:
            self._undo.enter_context(self._watcher)
            self._undo.enter_context(register_optimizer_step_pre_hook(self._on_step))
            self._patch(subprocess.Popen, "__init__", self._open_process)
            self._patch(os, "system", self._run_in_shell)
            self._patch(os, "execv", self._execute)
            self._patch(os, "execve", self._execute)
            self._patch(torchrun, "launch_agent", self._launch_agent)
            try:
                self.program.run()
            except _Unwinding:
                pass
            except BaseException as error:
                if self._failure is None and not self._watcher.offender:
                    if isinstance(error, SystemExit) and not error.code:
                        self._check_descendants(has_ended=True)
                    raise
        self._check_descendants(has_ended=self._failure is None)
        if self._failure is not None:
            raise self._failure

    @property
    def _is_rank_hidden(self) -> bool:
        """Whether the program believes that it runs alone, as under `train`."""
        return "RANK" not in self._variables

    def _patch(self, owner: Any, name: str, replacement: Callable[..., Any]) -> None:
        original = getattr(owner, name)

        @functools.wraps(original)
        def call(*arguments: Any, **keywords: Any) -> Any:
            is_worker = os.getpid() == self._pid and threading.current_thread() is threading.main_thread()
            if not is_worker or self._has_stepped:
                return original(*arguments, **keywords)
            return replacement(original, *arguments, **keywords)

        self._undo.enter_context(replaced(owner, name, call))

    def _on_step(self, *_: object) -> None:
        if not self._has_stepped:
            self._check_descendants()
            self._has_stepped = True

    # Which children are followed

    def _find_trainer(self, command: ChildCommand, start: Start) -> Program | None:
        """Return the program of a child if the running one hands over to it."""
        program = command.find_program(any_command=start == "launcher")
        if program is None or start == "launcher":
            return program
        trains_itself = _trains(self.program)
        if program.is_launcher or start == "exec":
            return None if trains_itself and dist.is_initialized() else program
        if trains_itself or _numbers_ranks(command):
            return None
        # An installed tool reaches its trainer through lazy imports and registries, which cannot be read.
        is_same_tool = start == "blocking" and _is_in_package(program.path, self.program.package)
        return program if is_same_tool or has_training_code(program.path) or _trains(program) else None

    def _open_process(self, original: Callable[..., None], process: Any, *arguments: Any, **keywords: Any) -> None:
        call = inspect.signature(original).bind(process, *arguments, **keywords)
        given = call.arguments
        if isinstance(given["args"], Iterator):
            given["args"] = list(given["args"])
        command = ChildCommand.parse(given["args"], given.get("env"), given.get("cwd"), shell=bool(given.get("shell")))
        start = _classify_start(is_redirected=given.get("stdout") is not None)
        has_other_input = given.get("stdin") not in (None, subprocess.DEVNULL)
        trainer = None if has_other_input or given.get("executable") else self._find_trainer(command, start)
        if trainer is None:
            original(*call.args, **call.kwargs)
            return
        stdout_record = self._new_record()
        stderr_record = self._new_record()
        with contextlib.ExitStack() as recording:
            if start != "launcher" and given.get("stdout") is not None:
                recording.enter_context(contextlib.redirect_stdout(_Tee(sys.stdout, stdout_record)))
            if start != "launcher" and given.get("stderr") is not None:
                recording.enter_context(contextlib.redirect_stderr(_Tee(sys.stderr, stderr_record)))
            self._follow(trainer, command)
        # The caller gets a real process with real pipes, which repeats the trainer's output and succeeds.
        replay = ["/bin/sh", "-c", 'cat "$0"; cat "$1" >&2', stdout_record.name, stderr_record.name]
        requested = given["args"]
        given.update(args=replay, shell=False, env={"PATH": os.defpath})
        original(*call.args, **call.kwargs)
        process.args = requested

    def _new_record(self) -> IO[str]:
        """Return a file for a trainer's output. It lasts until the outermost program ends."""
        return self._undo.enter_context(tempfile.NamedTemporaryFile("w", errors="replace"))

    def _run_in_shell(self, original: Callable[..., int], command: Any) -> int:
        child = ChildCommand.parse(command, shell=True)
        trainer = self._find_trainer(child, "blocking")
        if trainer is None:
            return original(command)
        self._follow(trainer, child)
        return 0

    def _execute(self, original: Callable[..., NoReturn], path: Any, argv: Any, *rest: Any, **keywords: Any) -> None:
        if not isinstance(path, int):
            words = [Path(os.fsdecode(path)).absolute(), *argv[1:]]
            command = ChildCommand.parse(words, rest[0] if rest else keywords.get("env"))
            if trainer := self._find_trainer(command, "exec"):
                self._follow(trainer, command)
                raise _Unwinding
        original(path, argv, *rest, **keywords)

    def _launch_agent(
        self, original: Callable[..., Any], config: Any, entrypoint: Any, args: list[Any], *rest: Any, **keywords: Any
    ) -> dict[int, Any]:
        if dist.is_initialized() and _trains(self.program):
            return original(config, entrypoint, args, *rest, **keywords)
        self._explain_layout(config)
        if callable(entrypoint):
            return {self._place.rank: entrypoint(*args)}
        command = ChildCommand.parse([entrypoint, *macros.substitute(args, os.environ.get("LOCAL_RANK", "0"))])
        trainer = command.find_program(any_command=True)
        if trainer is None:
            self._fail(
                HandOverError(
                    "torchrun would start something that is not a program of this Python environment.",
                    found=shlex.join(command.words),
                    next_step=f"Check its path. {DIRECT_ADVICE}",
                )
            )
        self._follow(trainer, command)
        return {self._place.rank: None}

    # How a trainer runs

    def _follow(self, trainer: Program, command: ChildCommand) -> None:
        """Run a trainer to its end. A failure also ends its callers, since they cannot repeat it in this process."""
        caller = self.program
        if sum(each.path == trainer.path for each in (*self._callers, caller)) > MAX_REPEATS:
            self._fail(
                HandOverError(
                    "The script keeps starting itself, probably because it looks for torchrun's variables.",
                    found=shlex.join(command.words),
                    next_step="Start it with `trainingkit launch`, which sets them.",
                )
            )
        if not trainer.is_launcher:
            self._notify(f"Note: The command hands over to {trainer.module or trainer.path}, which the workers run.")
        self._callers.append(caller)
        self.program = trainer
        try:
            with self._as_child(command), _without_modules_of(caller):
                trainer.run()
        except _Unwinding:  # The trainer has been replaced by another one, which has ended.
            pass
        except BaseException as error:
            if type(error) is not SystemExit or error.code:
                self._fail(error)
        if self._failure is not None:
            raise _Unwinding
        self.program = self._callers.pop()
        self._has_trainer_ended = self._has_stepped

    def _fail(self, error: BaseException) -> NoReturn:
        self._failure = self._failure or error
        raise _Unwinding from None

    @contextlib.contextmanager
    def _as_child(self, command: ChildCommand) -> Iterator[None]:
        """Give this process the variables, the folder and the import path of a child."""
        before = dict(os.environ)
        import_path = self._import_path.copy()
        position = 0 if sys.flags.safe_path else 1  # `Program.run` replaces the entry that Python has added.
        import_path[position:position] = [root for root in command.import_roots if root not in import_path]
        variables = self._choose_variables(command.variables)
        threads = variables.get("OMP_NUM_THREADS", "")
        if threads != before.get("OMP_NUM_THREADS") and threads.isdecimal() and int(threads):
            torch.set_num_threads(int(threads))
        _set_variables(variables)
        try:
            with contextlib.chdir(command.folder), replaced(sys, "path", import_path), replaced(sys, "argv", sys.argv):
                yield
        finally:
            _set_variables(before)

    def _choose_variables(self, requested: Mapping[str, str]) -> dict[str, str]:
        """Return a child's variables with those of the job. Warn of any that come too late for this process."""
        variables = {name: value for name, value in requested.items() if not _OF_THE_JOB.fullmatch(name)}
        variables |= {name: value for name, value in self._variables.items() if _OF_THE_JOB.fullmatch(name)}
        if self._variables.get(USE_CPU) == "true":  # Without it, Accelerate ignores the other ranks on CPUs.
            variables[USE_CPU] = "true"
        changed = [name for name, value in variables.items() if value != self._variables.get(name)]
        too_late = [name for name in changed if _READ_AT_START.fullmatch(name)]
        if "huggingface_hub.constants" in sys.modules:
            too_late += [name for name in changed if name.startswith("HF_") and variables[name] != os.environ.get(name)]
        # The launcher has already started a worker for each GPU.
        if variables.pop(VISIBLE_GPUS, None) not in (None, os.environ.get(VISIBLE_GPUS)):
            too_late.append(VISIBLE_GPUS)
        if VISIBLE_GPUS in os.environ:
            variables[VISIBLE_GPUS] = os.environ[VISIBLE_GPUS]
        for name in too_late:
            self._notify(f"Warning: The command sets {name} too late for the workers. Set it before `trainingkit`.")
        return variables

    def _explain_layout(self, config: Any) -> None:
        processes = config.nproc_per_node
        workers = self._place.local_world_size
        if processes != workers:
            self._notify(
                f"Note: The command asks torchrun for {format_plural(processes, 'worker')} per host, but this host "
                f"runs {workers}. To change that, pass --workers to `trainingkit`."
            )
        if self._is_rank_hidden and processes * config.max_nodes > 1:
            self._notify("Note: Under `train`, a step has the batch of one process, however many torchrun would start.")
        if config.max_restarts:
            self._notify("Note: torchrun's --max-restarts has no effect. `trainingkit launch` has the same option.")

    def _notify(self, text: str) -> None:
        if self._place.local_rank == 0 and text not in self._notices:
            self._notices.add(text)
            with contextlib.redirect_stdout(self._console):  # The command may be reading its trainer's output.
                print_line(text)

    # Trainers that cannot be followed

    def _choose_forbidden_threads(self) -> tuple[str, ...]:
        if self._place.alone:
            return ()
        if active_agent() is not None:
            return GROUP_THREADS
        # On a trusted network, a child can meet the other ranks as it does under torchrun.
        return STORE_THREADS if self._place.world_size > 1 else ()

    def _awaits_trainer(self) -> bool:
        """Return whether a process group in a descendant would be the trainer's, and not that of a helper."""
        if self._has_trainer_ended:
            return True
        if self._has_stepped or dist.is_initialized():
            return False
        return not (self._is_rank_hidden and self._may_train())

    def _may_train(self) -> bool:
        """Return whether the running program may yet train itself, after starting a helper such as a model server."""
        if self._has_trainer_ended or self.program.is_launcher:
            return False
        return has_training_code(self.program.path) or _trains(self.program)

    def _check_descendants(self, *, has_ended: bool = False) -> None:
        offender = self._watcher.offender
        if has_ended and not self._has_stepped:  # The child that could have been a helper was the only trainer.
            offender = offender or self._watcher.suspect
        if not offender:
            return
        raise HandOverError(
            "A child process has created a process group, which is not connected to the job's workers.",
            found=offender,
            next_step="Give each stage of training its own job." if self._has_trainer_ended else DIRECT_ADVICE,
        )


class _Tee:
    """Writes a stream's text to a file too, so that both the user and the calling program get it."""

    def __init__(self, stream: IO[str], record: IO[str]) -> None:
        self._stream = stream
        self._record = record

    def write(self, text: str) -> int:
        if not self._record.closed:  # A log handler may keep this object.
            self._record.write(text)
            self._record.flush()
        return self._stream.write(text)

    def flush(self) -> None:
        self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def _classify_start(*, is_redirected: bool) -> Start:
    """Tell from the running program's frames how it is calling `Popen`."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    frames = list(itertools.takewhile(lambda frame: frame.f_code is not Program.run.__code__, frames))
    if any(getattr(frame.f_globals.get("__spec__"), "name", "") == ACCELERATE_LAUNCHER for frame in frames):
        return "launcher"
    is_blocking = any(frame.f_code in _BLOCKING_CALLS for frame in frames)
    return "blocking" if is_blocking and not is_redirected else "background"


@functools.cache
def _list_own_code(program: Program) -> list[Path]:
    """Return a program's modules, unless it is installed."""
    return [] if program.is_launcher else find_code(program)[0]


def _trains(program: Program) -> bool:
    return any(map(has_training_code, _list_own_code(program)))


def _is_in_package(path: Path, package: str | None) -> bool:
    folders = getattr(sys.modules.get(package or ""), "__path__", ())
    return any(path.resolve().is_relative_to(Path(folder).resolve()) for folder in folders)


def _numbers_ranks(command: ChildCommand) -> bool:
    """Return whether a child is one of several ranks that its parent starts."""
    return any(command.variables.get(name) not in (None, os.environ.get(name)) for name in _RANK_VARIABLES)


@contextlib.contextmanager
def _without_modules_of(caller: Program) -> Iterator[None]:
    """Hide a script's own modules, so that its trainer imports them afresh, or finds its own with the same names."""
    files = {str(path) for path in _list_own_code(caller)}
    names = [name for name, module in list(sys.modules.items()) if name != "__main__" and _file_of(module) in files]
    hidden = {name: sys.modules.pop(name) for name in names}
    try:
        yield
    finally:
        sys.modules.update(hidden)


def _file_of(module: object) -> object:
    return vars(module).get("__file__") if inspect.ismodule(module) else None  # `getattr` could start a lazy import.


def _set_variables(variables: Mapping[str, str]) -> None:
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables)
