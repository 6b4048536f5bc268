"""The command line, with one file per command. It is the only package that may import all the others."""

from __future__ import annotations

import atexit
import gc
import io
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from trainingkit.core.errors import ConfigError
from trainingkit.core.system import require_linux

DATA_HELP = """Prepare data for training.

Example: trainingkit data build books/ tokens/ --train-bpe 8192"""
FIRST_STEPS = """Start with: trainingkit train quickstart    (two workers, about a minute)
Check a new GPU machine: trainingkit bench gpu
See a command's options: trainingkit COMMAND --help"""

if TYPE_CHECKING:
    from cyclopts import App


def make_app(*, loads_lab: bool = True) -> App:
    """Build the command tree. Commands import heavy modules lazily, so that --help is fast.

    Args:
        loads_lab: Whether an installed lab adds its commands. Otherwise they are only listed.
    """
    import cyclopts

    from trainingkit import __version__
    from trainingkit.cli.advise import advise
    from trainingkit.cli.chat import chat
    from trainingkit.cli.data import data_build
    from trainingkit.cli.doctor import doctor
    from trainingkit.cli.evaluate import evaluate
    from trainingkit.cli.export import export
    from trainingkit.cli.help import HelpFormatter
    from trainingkit.cli.join import join
    from trainingkit.cli.lab import add_lab_commands
    from trainingkit.cli.launch import launch
    from trainingkit.cli.leave import clean, leave
    from trainingkit.cli.memory import memory
    from trainingkit.cli.options import convert_option
    from trainingkit.cli.plan import plan
    from trainingkit.cli.probe import probe
    from trainingkit.cli.recover import recover
    from trainingkit.cli.relay import relay
    from trainingkit.cli.report import report, watch
    from trainingkit.cli.resume import resume
    from trainingkit.cli.status import status
    from trainingkit.cli.stop import stop
    from trainingkit.cli.train import train
    from trainingkit.cli.tune import tune
    from trainingkit.cli.verify import verify

    app = cyclopts.App(
        name="trainingkit",
        help="Train PyTorch models on slow links, unequal machines and machines that fail.",
        help_epilogue=FIRST_STEPS,
        help_formatter=HelpFormatter(),
        version=__version__,
        suppress_keyboard_interrupt=False,
        help_format="plaintext",
        default_parameter=cyclopts.Parameter(converter=convert_option),
    )
    groups = {
        "Train": {"train": train, "resume": resume, "status": status, "watch": watch, "stop": stop, "recover": recover},
        "Use the result": {"chat": chat, "eval": evaluate, "export": export, "report": report},
        "Connect machines": {
            "join": join,
            "leave": leave,
            "clean": clean,
            "relay": relay,
            "launch": launch,
            "doctor": doctor,
        },
        "Plan and check": {"memory": memory, "advise": advise, "probe": probe, "tune": tune, "verify": verify},
        "Develop": {},
        "Options": {},
    }
    panels = {title: cyclopts.Group(title, sort_key=position) for position, title in enumerate(groups)}
    for title, commands in groups.items():
        for position, (name, command) in enumerate(commands.items()):
            app.command(command, name=name, group=panels[title], sort_key=position, help_epilogue="")
    data = cyclopts.App(name="data", help=DATA_HELP, help_epilogue="", group=panels["Train"])
    data.command(data_build, name="build")
    app.command(data)
    planner = cyclopts.App(name="plan", help_epilogue="", group=panels["Plan and check"], sort_key=2, version_flags=())
    planner.default(plan)
    app.command(planner)
    add_lab_commands(app, panels["Develop"], loads_lab=loads_lab)
    app.register_install_completion_command(group=panels["Options"])
    app["--help"].group = app["--version"].group = panels["Options"]
    return app


def _exit_unless_linux() -> None:
    try:
        require_linux()
    except ConfigError as error:
        sys.stderr.write(f"error: {error}\n")
        sys.exit(error.exit_code)


def _advise_on_usage(words: Sequence[str], error: BaseException) -> None:
    """After a usage error of a training command, say where an option or argument belongs, or correct a TRL option."""
    from cyclopts import UnknownOptionError

    from trainingkit.core.familiar_names import closest_name
    from trainingkit.launch.workers.program import MODULE_OPTION, is_program

    if "join" in words[:1] and any(word.partition("=")[0] == "--hosts" for word in words):
        sys.stderr.write("The first machine takes --hosts. On this one, run: trainingkit join INVITE\n")
    if not {"train", "resume"}.intersection(words[:1]) or "--" in words:
        return
    if words[0] == "train" and any(word == MODULE_OPTION or is_program(word) for word in words[1:]):
        sys.stderr.write("Put the script's own arguments after `--`, as in: trainingkit train dpo.py -- --lr 1e-5\n")
    elif isinstance(error, UnknownOptionError):
        option = (error.token.keyword or error.token.value).partition("=")[0]
        if name := closest_name(option):
            sys.stderr.write(f"Did you mean --{name}?\n")


def _keep_exit_code() -> None:
    """Ignore stop signals while Python unloads its modules. That takes seconds, and the command has already ended."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)


def _skip_last_collections() -> None:
    """Keep Python from visiting all of PyTorch's objects at a launcher's exit, which adds seconds to a job."""
    if "triton" not in sys.modules:  # It would report its objects as leaks.
        gc.freeze()


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command, and turn a `TrainingKitError` into a message and an exit code.

    Args:
        arguments: The arguments after `trainingkit`. Defaults to `sys.argv[1:]`.
    """
    _exit_unless_linux()
    if arguments is None:
        atexit.register(_keep_exit_code)
    from trainingkit.cli.host_options import hide_invitation
    from trainingkit.cli.lab import names_lab_command
    from trainingkit.cli.launch import separate_script
    from trainingkit.cli.output import exit_on_closed_pipe, full_message, one_line, prints_full_message, show_reading
    from trainingkit.cli.recipe_options import translate_familiar_options
    from trainingkit.cluster.garbage_collection import defer_full_collections
    from trainingkit.compat.hub_timeout import limit_hub_timeout
    from trainingkit.compat.transformers import hide_torchao_import_warnings
    from trainingkit.core.errors import TrainingKitError, explain_broken_import
    from trainingkit.core.exitcodes import BAD_INPUT, FAILED, INTERRUPTED
    from trainingkit.core.files import redirect_library_caches
    from trainingkit.core.units import listen_for_readings
    from trainingkit.launch.console import report_error

    if arguments is None and sys.argv[1:2] in (["train"], ["resume"], ["join"], ["launch"]):
        defer_full_collections()  # a trainer resumes them once it has built the model; a launcher needs few
        atexit.register(_skip_last_collections)
    hide_torchao_import_warnings()
    limit_hub_timeout()
    redirect_library_caches()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # Do not fail on an ASCII terminal.
    try:
        with (
            exit_on_closed_pipe(),
            listen_for_readings(show_reading),
            hide_invitation(sys.argv[1:] if arguments is None else arguments) as words,
        ):
            if words[:1] == ["launch"]:
                words[1:] = separate_script(words[1:])
            elif words[:1] in (["train"], ["resume"]):
                words[1:] = translate_familiar_options(words[1:])
            code = make_app(loads_lab=names_lab_command(words))(
                words,
                exit_on_error=False,
                print_error=True,
                result_action="return_value",
            )
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        sys.exit(INTERRUPTED)
    except Exception as raised:
        error = explain_broken_import(raised)
        if isinstance(error, TrainingKitError):
            if not report_error(error):
                sys.stderr.write(full_message(error) if prints_full_message(error) else one_line(error))
            sys.exit(error.exit_code)
        if type(error).__module__.startswith("cyclopts"):
            _advise_on_usage(sys.argv[1:] if arguments is None else arguments, error)
            sys.exit(BAD_INPUT)
        if prints_full_message(error):
            raise
        sys.stderr.write(one_line(error))
        sys.exit(FAILED)
    sys.exit(code if isinstance(code, int) else 0)
