"""Estimate from its words which files a command that the script starts will read or delete.

A child process cannot ask for a placeholder's contents, so what it may read is fetched before it starts. A wrong
estimate costs a download or an error. It never decides whether a file is shared.
"""

from __future__ import annotations

import contextlib
import glob
import itertools
import os
import re
from collections.abc import Sequence
from pathlib import Path

MAX_SCRIPT_BYTES = 1 << 16
_SHELLS = frozenset(("sh", "bash", "dash", "zsh"))
_SHEBANG = re.compile(rb"#!.*\b(ba|da|z)?sh\b")
_COPYING = frozenset(("cp", "mv", "rsync"))
_READS_NO_FOLDER = re.compile(
    r"ls|du|df|free|echo|printf|test|\[+|set|sleep|sync|date|uname|hostname|nvidia-smi|stat|tree"
    r"|mkdir|touch|ln|git|tensorboard|ffmpeg|ffprobe|gcc|g\+\+|nvcc|ptxas"
)
_KEYWORDS = frozenset(("if", "then", "else", "fi", "do", "done", "exec"))
_TARGET_OPTION = re.compile(r"-[a-zA-Z]*t|--target-directory")
_QUOTED_OR_IGNORED = re.compile(r"""(?m)(?P<quoted>"[^"\n]*"|'[^'\n]*')|(^|\s)#.*|\\\n|\d?>&\d""")
"""Comments, line continuations and duplicated file descriptors are ignored outside quotes."""
_WORD = re.compile(r"""(?:[^\s"']|"[^"]*"|'[^']*')+""")


class CommandEffects:
    """The paths that a command and its shell scripts name.

    Args:
        folder: The folder in which it starts.

    Attributes:
        read: The files and folders whose contents it may need.
        deleted: Those that it passes to `rm`.
    """

    def __init__(self, words: Sequence[str], folder: Path) -> None:
        self.read: set[Path] = set()
        self.deleted: set[Path] = set()
        self._folder = folder
        self._scripts: set[Path] = set()
        self._add_command(words)

    def _add_command(self, words: Sequence[str]) -> None:
        if not words:
            return
        program = Path(words[0]).name
        if program == "rm":
            self.deleted.update(self._expand(words[1:]))
            return
        if any(Path(word).name in _SHELLS for word in words):
            for option, text in itertools.pairwise(words):
                if re.fullmatch(r"-\w*c", option):
                    self._add_lines(text)
                    if program in _SHELLS and text == words[-1]:
                        return
        parts = {part for word in words for part in (word, *re.split(r"""[\s"'=<;|]+""", word))}
        files = list(filter(os.path.isfile, (self._folder / part for part in parts)))
        self.read.update(files)
        if program in _COPYING:
            sources = [word for word in words[1:-1] if not word.startswith("-")]
            if program != "rsync" and any(map(_TARGET_OPTION.match, words)):
                sources.append(words[-1])
            self.read.update(self._expand(sources))
        elif not _READS_NO_FOLDER.fullmatch(program):
            self._add_folders(words)
            for file in files:
                self._add_script(file)

    def _add_folders(self, words: Sequence[str]) -> None:
        """Note the named folders. One such as "." is more often a setting than an input."""
        for word in words:
            for path in filter(os.path.isdir, (self._folder / word, self._folder / word.partition("=")[2])):
                if not self._folder.resolve().is_relative_to(path.resolve()):
                    self.read.add(path)

    def _add_script(self, path: Path) -> None:
        with contextlib.suppress(OSError):
            if path in self._scripts or not 0 < path.stat().st_size <= MAX_SCRIPT_BYTES:
                return
            self._scripts.add(path)
            text = path.read_bytes()
            if path.suffix == ".sh" or _SHEBANG.match(text):
                self._add_lines(os.fsdecode(text.replace(b"\0", b"")))

    def _add_lines(self, text: str) -> None:
        text = _QUOTED_OR_IGNORED.sub(lambda match: match["quoted"] or " ", text)
        for line in re.split(r"[;&|\n`()]", text):
            command, *outputs = re.split(r"(?:\s\d)?>+", line)
            self._add_command(_split_words(command))
            for output in outputs:  # A placeholder cannot be opened for writing either.
                self._add_command(["touch", *_split_words(output)])

    def _expand(self, patterns: Sequence[str]) -> list[Path]:
        return [
            self._folder / name
            for pattern in patterns
            for variant in {pattern, glob.escape(pattern)}
            for name in glob.glob(variant, root_dir=self._folder)  # noqa: PTH207  It may be absolute.
        ]


def _split_words(line: str) -> list[str]:
    return [re.sub("[\"']", "", word) for word in _WORD.findall(os.path.expandvars(line)) if word not in _KEYWORDS]
