"""Run a `trainingkit` command for a Python caller: relay its output, forward interrupts, and raise its errors.

The command is a child process, because a launcher forks workers, handles signals and kills leftover processes, none of
which is safe in a notebook's kernel. It also returns all GPU memory when it ends.
"""

from __future__ import annotations

import codecs
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from trainingkit.core import errors, exitcodes
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.files import short_path
from trainingkit.core.logging import print_line
from trainingkit.launch.console import RESULT_VARIABLE

TAIL_CHARS = 2000


def run_command(words: Sequence[str], options: Mapping[str, Any], *, invitation: str | None = None) -> Path | None:
    """Run a command until it finishes, stops on request or detaches. Return its run folder, if it has reported one.

    Args:
        words: The command's name and its positional arguments.
        options: Values by the option's name in Python. True is a flag, None and False are omitted, and a list repeats.
        invitation: Passed in the environment, where other users of the machine cannot see it.

    Raises:
        TrainingKitError: If the command fails.
        KeyboardInterrupt: After an interrupt, once the command has saved and ended.
    """
    arguments = [sys.executable, "-u", "-m", "trainingkit", words[0], *_format_options(options), "--", *words[1:]]
    with tempfile.TemporaryDirectory(prefix="trainingkit-") as temporary:
        (file := Path(temporary, "result.jsonl")).touch()
        environment = os.environ | {
            RESULT_VARIABLE: str(file),
            "PYTHONPATH": os.pathsep.join(str(Path(each).absolute()) for each in sys.path),
            "PYTHONIOENCODING": "utf-8",
            **_colab_token(),
            **({"TRAININGKIT_INVITE": invitation} if invitation else {}),
        }
        code, tail, interrupted = _run_process(arguments, environment)
        result = {key: value for line in file.read_bytes().splitlines() for key, value in json.loads(line).items()}
    folder = Path(result["folder"]) if "folder" in result else None
    if interrupted and code != exitcodes.FAILED:
        if folder is not None and any(folder.glob("snapshots/step-*")):
            print_line(f"To use or resume the run in Python: run = trainingkit.open_run({short_path(folder)!r})")
        raise KeyboardInterrupt
    if code not in (exitcodes.DONE, exitcodes.PREEMPTED):
        raise _rebuild_error(result, code, tail)
    return folder


def _colab_token() -> dict[str, str]:
    """Return the Hub token as a variable on Colab, whose secrets only the notebook's own process can read."""
    if "google.colab" not in sys.modules or os.environ.get("HF_TOKEN"):
        return {}
    from huggingface_hub import get_token

    return {"HF_TOKEN": token} if (token := get_token()) else {}


def _format_options(options: Mapping[str, Any]) -> list[str]:
    words = []
    for name, given in options.items():
        option = "--" + name.replace("_", "-")
        for value in given if isinstance(given, list) else [given]:
            if value is not None and value is not False:
                words.append(option if value is True else f"{option}={value}")
    return words


def _run_process(arguments: Sequence[str], environment: Mapping[str, str]) -> tuple[int, str, bool]:
    """Return the exit code, the end of the output, and whether the caller was interrupted."""
    decoder, tail, interrupted = codecs.getincrementaldecoder("utf-8")("replace"), "", False
    with subprocess.Popen(
        arguments,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        bufsize=0,
        start_new_session=True,  # Otherwise it would receive each interrupt twice, and exit without saving.
    ) as process:
        assert process.stdout is not None
        while True:
            try:
                while data := process.stdout.read(1 << 16):
                    text = decoder.decode(data)
                    tail = (tail + text)[-TAIL_CHARS:]
                    _show(text)
                return process.wait(), tail, interrupted
            except KeyboardInterrupt:
                interrupted = True
                process.send_signal(signal.SIGINT)
            except BaseException:  # such as SystemExit from the caller's signal handler
                process.terminate()
                raise


def _show(text: str) -> None:
    try:
        sys.stdout.write(text)
        sys.stdout.flush()
    except UnicodeEncodeError:
        _show(text.encode("ascii", "backslashreplace").decode())
    except OSError:  # The output is closed. The run continues, and has its own log.
        pass


def _rebuild_error(result: Mapping[str, Any], code: int, tail: str) -> TrainingKitError:
    if "error" in result:
        return next(getattr(errors, name) for name in result["classes"] if hasattr(errors, name))(**result["error"])
    kind = ConfigError if code == exitcodes.BAD_INPUT else TrainingKitError
    advice = f"See the logs in {short_path(result['folder'])}." if "folder" in result else "See the output above."
    if result.get("message"):
        return kind(result["message"], next_step=None if result["advised"] else advice)
    ending = f"exited with code {code}" if code >= 0 else f"was killed by signal {-code}"
    return kind(f"The command {ending}.", found=tail.strip(), next_step=advice)
