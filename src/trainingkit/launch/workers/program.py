"""Find and run what `python` would: a script, `-m MODULE`, or a command that a package has installed.

Finding a program imports none of its code, and this module does not import PyTorch.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import importlib.util
import os
import re
import runpy
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from importlib.machinery import PathFinder
from pathlib import Path

from trainingkit.core.errors import ConfigError

MODULE_OPTION = "-m"
HASH_SEED_VARIABLE = "PYTHONHASHSEED"
LAUNCHER_COMMANDS = ("torchrun", "accelerate", "accelerate-launch")
LAUNCHER_MODULES = (
    "torch.distributed.run",
    "torch.distributed.launch",
    "accelerate.commands.launch",
    "accelerate.commands.accelerate_cli",
)
"""These launchers run in the worker, which takes over where they would start processes (see `hand_over`)."""
REFUSED_LAUNCHER = "deepspeed"
DIRECT_ADVICE = "Give TrainingKit the command that trains, as SCRIPT, -m MODULE, torchrun or accelerate launch."


@dataclass(frozen=True)
class Program:
    """A Python program with its arguments.

    Args:
        name: A short name, for the run folder.
        path: The source file in which it starts.
        argv: Its `sys.argv`.
        import_root: The folder that Python puts first on its import path.
        package: The top-level package that provides it, if it is installed. Otherwise its code is in `import_root`.
        module, entry_point: What to run instead of the file.
        is_launcher: Whether it is torchrun or `accelerate launch`.
        launched: The program that a launcher's arguments seem to name. It only decides which files are sent.
    """

    name: str
    path: Path
    argv: Sequence[str] = field(hash=False)
    import_root: Path
    package: str | None = None
    module: str | None = None
    entry_point: importlib.metadata.EntryPoint | None = None
    is_launcher: bool = False
    launched: Program | None = None

    def run(self) -> None:
        """Run the program in this process, with the arguments and the import path that Python would give it."""
        sys.argv = list(self.argv)
        if not sys.flags.safe_path:
            del sys.path[0]  # Python has added this entry for TrainingKit's own command.
        if not os.environ.get("PYTHONSAFEPATH"):
            sys.path.insert(0, str(self.import_root))
        if self.module is not None:
            runpy.run_module(self.module, run_name="__main__", alter_sys=True)
        elif self.entry_point is None:
            runpy.run_path(str(self.path), run_name="__main__")
        elif code := self.entry_point.load()():
            raise SystemExit(code)


def find_program(command: Sequence[str], folder: Path, import_roots: Sequence[str] = ()) -> Program:
    """Return the program that `SCRIPT ...`, `-m MODULE ...` or `COMMAND ...` starts in the working folder.

    Args:
        import_roots: Further folders that the program will have on its import path.

    Raises:
        ConfigError: If there is no such program.
    """
    program = _find_outermost(command, folder, import_roots)
    if not _is_launcher(program):
        return program
    launched = _find_launched(program.argv[1:], folder, import_roots)
    if launched is None:
        return replace(program, is_launcher=True)
    return replace(program, name=launched.name, is_launcher=True, launched=launched)


def _is_launcher(program: Program) -> bool:
    module = program.entry_point.module if program.entry_point else program.module
    if module == "accelerate.commands.accelerate_cli":
        return "launch" in program.argv[1:2]
    return module in LAUNCHER_MODULES


def _find_launched(arguments: Sequence[str], folder: Path, import_roots: Sequence[str]) -> Program | None:
    """Find the script among a launcher's arguments. Its parser cannot be asked, because that imports PyTorch."""
    is_module = False
    for index, word in enumerate(arguments):
        if word in (MODULE_OPTION, "--module"):
            is_module = True
        elif is_module or word.endswith(".py"):
            command = [MODULE_OPTION, *arguments[index:]] if is_module else arguments[index:]
            with contextlib.suppress(ConfigError):
                return _find_outermost(command, folder, import_roots)
    return None


def _find_outermost(command: Sequence[str], folder: Path, import_roots: Sequence[str]) -> Program:
    first, *arguments = command
    if first == MODULE_OPTION and arguments:
        return _find_module(arguments[0], arguments[1:], folder, import_roots)
    path = folder / first
    if is_readable(path / "__main__.py"):
        path /= "__main__.py"
    if is_readable(path):
        return Program((folder / first).resolve().stem.lstrip("."), path, command, path.resolve().parent)
    if program := _find_command(first, arguments):
        return program
    raise ConfigError("The script cannot be read.", field="SCRIPT", found=str(path), next_step="Check its path.")


def is_program(word: str) -> bool:
    """Return whether a word names a script, a folder with `__main__.py`, or an installed command."""
    if word.endswith(".py") or is_readable(Path(word, "__main__.py")):
        return True
    if not is_readable(Path(word)):
        # Reading the installed commands is slow, and `--help` gets here too.
        return not word.startswith("-") and bool(importlib.metadata.entry_points(group="console_scripts", name=word))
    with contextlib.suppress(OSError), open(word, "rb") as file:
        return re.match(rb"#!.*python", file.readline(256)) is not None
    return False


def is_readable(path: Path) -> bool:
    """Return whether a path is a readable file. Unlike `Path.is_file`, this accepts a name of any length."""
    return os.access(path, os.R_OK) and path.is_file()


def _find_module(name: str, arguments: Sequence[str], folder: Path, import_roots: Sequence[str]) -> Program:
    _refuse_launcher(name)
    roots = [str(folder), *import_roots, *sys.path]
    path = _locate_module(f"{name}.__main__", roots) or _locate_module(name, roots)
    if path is None or path.name == "__init__.py":
        raise ConfigError(
            "There is no such module to run.",
            field=MODULE_OPTION,
            found=name,
            next_step="Give the name that `python -m` takes in this folder, such as project.train.",
        )
    top = name.partition(".")[0]
    is_local = path.is_relative_to(folder / top) or path.parent == folder
    return Program(name, path, [MODULE_OPTION, *arguments], folder, package=None if is_local else top, module=name)


def _find_command(name: str, arguments: Sequence[str]) -> Program | None:
    _refuse_launcher(name)
    # Following `trl sft` itself would apply each host's own default configuration of Accelerate.
    if name == "trl" and arguments:
        path = _locate_module(f"trl.scripts.{arguments[0]}", sys.path)
        if path is not None:
            return Program(f"trl-{path.stem}", path, [str(path), *arguments[1:]], path.parent, package="trl")
    for entry_point in importlib.metadata.entry_points(group="console_scripts", name=name):
        if path := _locate_module(entry_point.module, sys.path):
            package = entry_point.module.partition(".")[0]
            root = Path(sys.executable).parent
            return Program(name, path, [name, *arguments], root, package=package, entry_point=entry_point)
    return None


def _locate_module(name: str, roots: Sequence[str]) -> Path | None:
    """Return a module's file without importing its parent packages."""
    top, *parts = name.split(".")
    if not top or "/" in name:
        return None
    spec = PathFinder.find_spec(top, roots) or importlib.util.find_spec(top)  # An editable install has its own finder.
    for part in parts:
        if spec is None:
            return None
        spec = PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    return Path(spec.origin) if spec and spec.has_location and spec.origin else None


def _refuse_launcher(name: str) -> None:
    if name == REFUSED_LAUNCHER:
        raise ConfigError(
            f"`{name}` starts its own workers, and so does TrainingKit.",
            field="SCRIPT",
            next_step=f"Remove `{name}` and its options, and give only the script.",
        )


def default_hash_seed() -> int:
    """Return the user's PYTHONHASHSEED, or 0. It orders sets of strings, from which scripts number their labels."""
    given = os.environ.get(HASH_SEED_VARIABLE, "")
    return int(given) if given.isdecimal() else 0


def restart_with_hash_seed(command: str, seed: int) -> None:
    """Start this command again unless it has the hash seed, which Python reads only at startup.

    A command that may run a script in its own process calls this before it imports PyTorch. A program that calls the
    command as a function is not restarted.
    """
    words = sys.argv[1:]
    is_command = words[:1] == [command] and sys.orig_argv[-len(words) :] == words
    if is_command and os.environ.get(HASH_SEED_VARIABLE) != str(seed):
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | {HASH_SEED_VARIABLE: str(seed)})
