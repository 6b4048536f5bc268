"""Read the command line of a child process, and find the Python program that it would run."""

from __future__ import annotations

import ast
import contextlib
import functools
import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core.errors import ConfigError
from trainingkit.launch.workers.program import LAUNCHER_COMMANDS, MODULE_OPTION, Program, find_program

HARMLESS_OPTIONS = ("-u", "-B")
"""Python's options that do not change what a program computes."""
TRAINING_NAMES = re.compile(
    r"init_process_group|init_device_mesh|DistributedDataParallel|Accelerator|Fabric|\w*Trainer"
)
_QUOTED = re.compile(r"""'[^']*'|"[^"$`\\]*\"""")
_SHELL_SYNTAX = re.compile(r"""[|&;<>()$`*?~{}\[\]#\\'"\n]""")
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")


@dataclass(frozen=True)
class ChildCommand:
    """The words, the environment and the working folder of a child process."""

    words: Sequence[str]
    variables: Mapping[str, str]
    folder: Path

    @staticmethod
    def parse(
        arguments: Any, variables: Mapping[Any, Any] | None = None, folder: Any = None, *, shell: bool = False
    ) -> ChildCommand:
        """Read the arguments of `Popen`. A line for the shell has no words unless it is a single, literal command."""
        given = [arguments] if isinstance(arguments, str | bytes | os.PathLike) else arguments
        words = [os.fsdecode(word) for word in given]
        source = os.environ if variables is None else variables
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in source.items()}
        if shell:
            line = words[0].strip() if len(words) == 1 else ""
            words = [] if _SHELL_SYNTAX.search(_QUOTED.sub("", line)) else shlex.split(line)
            while words and _ASSIGNMENT.match(words[0]):
                name, _, value = words.pop(0).partition("=")
                environment[name] = value
        return ChildCommand(words, environment, Path(os.fsdecode(folder or ".")).absolute())

    @property
    def import_roots(self) -> list[str]:
        """The folders of the child's PYTHONPATH."""
        return [str(self.folder / root) for root in self.variables.get("PYTHONPATH", "").split(os.pathsep) if root]

    def find_program(self, *, any_command: bool = False) -> Program | None:
        """Return the script, the module or the launcher that the child would run with this process's Python.

        Args:
            any_command: Also accept installed commands other than launchers, and executable Python scripts.
        """
        executable = self._find_executable()
        if executable is None:
            return None
        arguments = list(self.words[1:])
        if _is_own_python(executable):
            while arguments and arguments[0] in HARMLESS_OPTIONS:
                del arguments[0]
            if not arguments or (arguments[0].startswith("-") and arguments[0] != MODULE_OPTION):
                return None
            command = arguments
        elif executable.name in LAUNCHER_COMMANDS and self._starts_own_python(executable):
            command = [executable.name, *arguments]
        elif any_command and self._starts_own_python(executable):
            command = [str(executable), *arguments]
        else:
            return None
        with contextlib.suppress(ConfigError):  # The child reports a missing script itself.
            return find_program(command, self.folder, self.import_roots)
        return None

    def _find_executable(self) -> Path | None:
        if not self.words:
            return None
        name = str(self.folder / self.words[0]) if "/" in self.words[0] else self.words[0]
        return self._which(name)

    def _which(self, name: str) -> Path | None:
        path = shutil.which(name, path=os.pathsep.join(os.get_exec_path(self.variables)))
        return None if path is None else Path(path)

    def _starts_own_python(self, script: Path) -> bool:
        with contextlib.suppress(OSError), open(script, "rb") as file:
            head = os.fsdecode(file.read(1024))
            # Where the interpreter's path is long, pip names it in a second line for the shell.
            match = re.match(r"""#!(?:/bin/sh\n'''exec' "?|\s*(?:/usr/bin/env\s+)?)([^\s"]+)""", head)
            interpreter = self._which(match[1]) if match else None
            return interpreter is not None and _is_own_python(interpreter)
        return False


def _is_own_python(path: Path) -> bool:
    """Return whether a path starts this interpreter. Virtual environments link to one file, so the folder counts."""
    own = Path(sys.executable)
    return path.parent.samefile(own.parent) and path.samefile(own)


@functools.cache
def has_training_code(file: Path) -> bool:
    """Return whether a module names a process group, a trainer or `attach`. Comments and strings do not count."""
    try:
        tree = ast.parse(file.read_bytes())
    except OSError, SyntaxError, ValueError:
        return False
    return any(map(_names_training, ast.walk(tree)))


def _names_training(node: ast.AST) -> bool:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.alias(name=name) if TRAINING_NAMES.fullmatch(name):
            return True
        case _:
            return refers_to_attach(node)


def refers_to_attach(node: ast.AST) -> bool:
    """Return whether a node calls or imports `trainingkit.attach`."""
    match node:
        case ast.Call(func=ast.Attribute(value=ast.Name(id="tk" | "trainingkit"), attr="attach")):
            return True
        case ast.ImportFrom(module=str(module), names=names):
            return module.startswith("trainingkit") and any(alias.name == "attach" for alias in names)
        case _:
            return False
