"""The options of `trainingkit train`, and those that the other training commands share.

The package `launch` does the work.
"""

from __future__ import annotations

import contextlib
import shlex
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Group, Parameter

from trainingkit.cli.host_options import (
    MAX_HOSTS,
    MAX_PREVIEWED_HOSTS,
    Invite,
    InviteFile,
    Public,
    ShareData,
    ShareModel,
    TrustedNetwork,
    parse_host_options,
    prepare_multi_host,
)
from trainingkit.cli.options import Flag
from trainingkit.cli.output import announce_loading
from trainingkit.cli.recipe_options import (
    DataPaths,
    Settings,
    planned_hosts,
    recipe_overrides,
    run_overrides,
)
from trainingkit.cluster.rank import find_place
from trainingkit.compat.versions import NEWEST_TESTED, installed_version, untested_notice
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_line, set_verbose
from trainingkit.launch import console
from trainingkit.launch.phases import PHASE_RECIPE
from trainingkit.launch.workers.program import MODULE_OPTION, default_hash_seed, is_program, restart_with_hash_seed

if TYPE_CHECKING:
    from trainingkit.core.outcome import Verdict
    from trainingkit.core.runfolder import RunFolder
    from trainingkit.launch.hosts.host_record import HostOptions
    from trainingkit.launch.workers.supervisor import Conclude

Detach = Annotated[
    bool,
    Parameter(
        negative="",
        help="Return to the shell once the inputs are checked and any invitation is printed, and train in the "
        "background. Follow the run with `trainingkit status`, and end it with `trainingkit stop`.",
    ),
]

Verbose = Annotated[
    bool,
    Parameter(
        negative="",
        help="Also print the details that RUN/output.log receives. TRAININGKIT_VERBOSE=1 has the same effect.",
    ),
]

# The panels of `train --help`.
_INPUTS = Parameter(group=Group("What to train", sort_key=0))
_MACHINES = Parameter(group=Group("Several machines", sort_key=1))
_SCRIPTS = Parameter(group=Group("Scripts", sort_key=2))
_PRETRAINING = Parameter(group=Group("The pretrain recipe", sort_key=3))
_STARTING = Parameter(group=Group("Starting and stopping", sort_key=4))
_WORKERS = Parameter(group=Group("Workers and speed", sort_key=5))


class _Omitted(str):
    """A default that can be told from the same word on the command line."""


_DEFAULT_RECIPE = _Omitted("default")


def train(
    recipe: Annotated[str, _INPUTS] = _DEFAULT_RECIPE,
    *arguments: Annotated[str, _SCRIPTS],
    module: Annotated[str | None, Parameter(name=["--module", MODULE_OPTION]), _SCRIPTS] = None,
    model: Annotated[str | None, _INPUTS] = None,
    data: Annotated[DataPaths, _INPUTS] = None,
    validation_data: Annotated[str | None, _INPUTS] = None,
    task: Annotated[str | None, _INPUTS] = None,
    from_run: Annotated[str | None, Parameter(name="--from"), _INPUTS] = None,
    step: Annotated[int | None, _INPUTS] = None,
    size: Annotated[str | None, _PRETRAINING] = None,
    tokens: Annotated[str | None, _PRETRAINING] = None,
    tokenizer: Annotated[str | None, _INPUTS] = None,
    invite: Annotated[Invite, _MACHINES] = False,
    hosts: Annotated[int | str, _MACHINES] = 1,
    share: Annotated[DataPaths, _SCRIPTS] = None,
    env: Annotated[DataPaths, _SCRIPTS] = None,
    share_data: Annotated[ShareData, _MACHINES] = False,
    share_model: Annotated[ShareModel, _MACHINES] = False,
    invite_file: Annotated[InviteFile, _MACHINES] = None,
    public: Annotated[Public, _MACHINES] = None,
    listen: Annotated[str | None, _MACHINES] = None,
    trusted_network: Annotated[TrustedNetwork, _MACHINES] = False,
    resume: Annotated[Flag, _STARTING] = False,
    new: Annotated[Flag, _STARTING] = False,
    workers: Annotated[str | None, _WORKERS] = None,
    grace: Annotated[str | None, _STARTING] = None,
    plan: Annotated[str | None, _WORKERS] = None,
    set_: Annotated[Settings, _INPUTS] = None,
    detach: Annotated[Detach, _STARTING] = False,
    dry_run: Annotated[Flag, _STARTING] = False,
    verbose: Annotated[Verbose, _STARTING] = False,
    tune: Annotated[bool, Parameter(name="--tune", negative="--no-tune", show_default=False), _WORKERS] = True,
) -> int:
    """Train or fine-tune a model from a recipe or a script, on one machine or several, and write an HTML report.

    Training continues if the terminal closes, and the output is also written to RUN/output.log.
    Under torchrun or srun, the command joins that job instead of starting workers.
    With a recipe, common options of TRL work too, such as --epochs, --max_steps, --lr, --batch-size and --output_dir.

    Examples:
      trainingkit train quickstart
      trainingkit train finetune --model HuggingFaceTB/SmolLM2-135M-Instruct --data chats.jsonl --invite --share-data
      trainingkit train finetune --model HuggingFaceTB/SmolLM2-135M-Instruct --data chats.jsonl --epochs 1 --lr 1e-4
      trainingkit train pretrain --data corpus/ --size 30M
      trainingkit train --from runs/pretrain-20261130-120000 --data better/ --max_length 4096
      trainingkit train dpo.py --invite --share . -- --lr 1e-5
      trainingkit train my.toml --workers 4 --set optimizer.lr=0.001

    Exit codes: 0 finished, 1 training failed, 2 bad input, 75 stopped and saved (by `trainingkit stop`, SIGTERM,
    SIGUSR1 or Ctrl-C). With an invitation, SIGTERM and Ctrl-C make only this machine leave, also with code 75.
    A script that fails keeps its own exit code.

    Parameters
    ----------
    recipe
        A TOML file or a bundled recipe: default (a small decoder trained on Python's source), quickstart (a smaller
        one, with compression and a text sample), finetune (LoRA on a pretrained model), pretrain (a new model on your
        text or images), cluster (the same on many workers, with every automatic feature), or datacentre, lan-100mbit
        and wan-10mbit (10 to 25 Mbit/s) for those links. Or a .py script that uses a Trainer of transformers or TRL, or
        `attach`. Or an installed command that does, such as `trl sft`.
    arguments
        The script's arguments, after "--".
    module
        Run this module as the script, as `python -m` does.
    share
        With a script and --invite, a file or folder that invited machines receive. "." sends the project, without large
        untracked or ignored files. May be repeated. The script and its modules are always sent.
    env
        With a script and --invite, an environment variable that the script gets on all machines: NAME for this
        machine's value, or NAME=VALUE. May be repeated.
    model
        A pretrained model: a Hugging Face Hub name or a folder. With pretrain, only its configuration and tokenizer
        are used, and a config.json is enough.
    data
        The training data: a file, a folder, a glob, a URL or a Hub dataset. Repeat it to add paths. With pretrain,
        --data 70:web --data 30:code mixes them by weight.
    validation_data
        Separate validation data. By default, a part of the training data is held out.
    task
        causal_lm, sft, masked_lm, text_classification, seq2seq or image_classification. By default, the task is
        inferred from the model and the data's columns.
    from_run
        Start a new phase from this run's folder or URL, with its weights, optimizer state and settings. By default,
        it decays the learning rate to zero over a tenth of that run's tokens. The earlier run is not changed.
    step
        With --from, the step of the snapshot to start from. Default: the newest.
    size
        The number of parameters, such as 30M or 1.5B. Default: what the corpus supports.
    tokens
        The number of tokens to train on, such as 600M. Default: 20 per parameter, up to four epochs.
    tokenizer
        A tokenizer's Hub name or folder. Default: the model's, or with pretrain, one that is trained on the data.
    hosts
        Print an invitation, and wait for this many machines, including this one. --invite alone trains at once.
          N: continue while one remains.
          N with --trusted-network: need all N to continue.
          MIN:MAX: continue while MIN remain.
          N:N: wait for a lost machine's replacement.
        Machines that pool their memory for one model always wait for a lost one.
    listen
        With --hosts or --invite, the [IP][:PORT] on which this machine listens. Default: port 29400 of all
        addresses, or with --trusted-network, of the default route's address.
    resume
        Continue the run if it has a snapshot, and start it otherwise; useful for jobs that are requeued. The run folder
        is run.folder, or runs/NAME with the recipe's name.
    new
        Start afresh. Otherwise --invite without --hosts continues the unfinished run that the same command started in
        this folder.
    workers
        Worker processes on this machine. Default: the number in your own recipe file, else one per GPU; without a GPU,
        the bundled recipe's number, or one with --hosts. A range such as 2:4 starts four and continues with the
        survivors when one dies, down to two.
    grace
        Time that workers get to finish a step and save after a signal before they are killed, such as 90s.
    plan
        A file from `trainingkit plan -o`, which sets the workers, the layout, the batch and its micro-batches.
    set_
        Override a setting of the recipe, as section.key=value. May be repeated.
    dry_run
        Validate the input, print the resolved recipe and a summary of the model and data, and exit.
    tune
        --no-tune skips the timing of kernels, thread counts and torch.compile (see `trainingkit tune`), apart from a
        large model's fused layers and precision. Otherwise the recipe's run.tune decides, which is false in finetune
        and quickstart.
    """
    set_verbose(verbose)
    if new and resume:
        raise ConfigError("`--new` cannot be combined with `--resume`.", field="--new", next_step="Remove one of them.")
    inputs: dict[str, Any] = {"model": model, "data": data, "validation_data": validation_data, "task": task}
    inputs |= {"size": size, "tokens": tokens, "tokenizer": tokenizer, "plan": plan, "from_run": from_run, "step": step}
    if from_run is not None and recipe is _DEFAULT_RECIPE and module is None:
        recipe = PHASE_RECIPE
    run_options: dict[str, Any] = {"workers": workers, "grace": grace, "tune": tune, "settings": set_}
    if command := _script_command(recipe, arguments, module):
        refuse_recipe_options(
            **inputs, hosts=str(hosts) != "1", share_data=share_data, share_model=share_model, dry_run=dry_run
        )
        refuse_recipe_options(trusted_network=trusted_network)
        prepare_multi_host("train SCRIPT")
        for option, value in {"--share": share, "--env": env, "--listen": listen}.items():
            if value and not (invite or invite_file):
                raise ConfigError(f"`{option}` needs `--invite`.", field=option, next_step="Add --invite.")
    elif env:
        raise ConfigError("`--env` applies only to a script.", field="--env", next_step="Remove it.")
    elif share:
        advice = "With a recipe, use --share-data or --share-model."
        raise ConfigError("`--share` applies only to a script.", field="--share", next_step=advice)
    elif arguments:
        advice = "To change a recipe, use --set section.key=value."
        raise ConfigError(
            "Only a .py script, a module or an installed command takes further arguments.",
            found=" ".join(arguments),
            next_step=advice,
        )
    multi_host = parse_host_options(
        hosts,
        listen,
        invite=invite,
        invite_file=invite_file,
        trusted_network=trusted_network,
        public=public,
        share_data=share_data,
        share_model=share_model,
        new=new,
        may_be_open=True,
        max_hosts=MAX_PREVIEWED_HOSTS if dry_run else MAX_HOSTS,
    )
    if command and multi_host is None:
        restart_with_hash_seed("train", default_hash_seed())
    if not dry_run:
        console.outlive_terminal("train", detach=detach)
    if not command:
        return _train_recipe(str(recipe), inputs | run_options, multi_host, resume=resume, dry_run=dry_run)
    announce_loading()
    from trainingkit.integrations.scripts.sharing.same_program import choose_variables
    from trainingkit.integrations.scripts.start import start_script
    from trainingkit.launch.hosts.host_record import ScriptRecord

    variables = choose_variables(env or [])
    record = ScriptRecord(command, str(Path.cwd()), share or [], run_overrides(**run_options), variables=variables)
    return run_launcher(partial(start_script, record, multi_host, resume=resume))


def _script_command(first: str, arguments: Sequence[str], module: str | None) -> list[str] | None:
    """Return the command of the script that the words name, or None if they name a recipe."""
    words = [] if first is _DEFAULT_RECIPE else [first, *arguments]
    if module is not None:
        return [MODULE_OPTION, module, *words]
    if first == MODULE_OPTION or first.endswith(".py"):
        return words
    if not is_program(first):
        return None
    from trainingkit.config.recipe import bundled_recipes

    return None if first in bundled_recipes() else words


def _train_recipe(
    recipe: str, options: dict[str, Any], multi_host: HostOptions | None, *, resume: bool, dry_run: bool
) -> int:
    """Start, resume or preview a recipe's run. `options` are the arguments of `recipe_overrides`."""
    with contextlib.ExitStack() as stack:
        if multi_host and multi_host.invite and not (multi_host.is_open or dry_run or resume):
            from trainingkit.launch.hosts.invitations import invite_early

            printed = stack.enter_context(invite_early(multi_host.invite, multi_host.count))
            multi_host = replace(multi_host, invite=printed)
        count = multi_host.count if multi_host else 1
        if dry_run and multi_host is None:
            count = _hosts_of_dry_run(options)
        announce_loading()
        from trainingkit.launch.start import load_for_host, start_or_resume, start_run

        overrides = recipe_overrides(recipe, hosts=count, **options)
        if resume and not dry_run:
            return run_launcher(partial(start_or_resume, recipe, overrides, multi_host))
        loaded = load_for_host(recipe, overrides, multi_host)
        if dry_run:
            from trainingkit.cli.train_output import print_dry_run

            is_range = multi_host is not None and (multi_host.is_open or multi_host.min_hosts > 0)
            return print_dry_run(loaded, hosts=count, is_range=is_range, resuming=resume)
        return run_launcher(partial(start_run, loaded, multi_host))


def _hosts_of_dry_run(options: dict[str, Any]) -> int:
    """Return the hosts that a dry run without `--hosts` assumes. srun starts a large plan without that option."""
    sets_workers = options.get("workers") or any(each.startswith("workers=") for each in options.get("settings") or ())
    if options.get("plan") is None or sets_workers or not find_place().alone:
        return 1
    hosts = planned_hosts(options["plan"])
    if hosts > 1:
        print_line(f"# This checks one of the plan's {hosts} hosts. Start the run with srun, torchrun or --hosts.")
    return hosts


def refuse_recipe_options(**options: object) -> None:
    """Raise `ConfigError` for the first of these options that was given, because a script cannot use it."""
    if name := next((name for name, value in options.items() if value not in (None, False)), None):
        option, advice = (
            "--from" if name == "from_run" else "--" + name.replace("_", "-"),
            'Remove it. If it is an option of the script, put it after "--".',
        )
        if name in ("hosts", "trusted_network"):
            advice = (
                "Use --invite alone. The script then trains at once, and machines join at any time: "
                f"`{_as_open_run(sys.argv[1:])}`. For a torchrun script, use `trainingkit launch --hosts N SCRIPT`."
            )
        elif name.startswith("share"):
            advice = "Name each file or folder with `train SCRIPT --share PATH`."
        raise ConfigError(f"`{option}` applies to recipes, and not to a script.", field=option, next_step=advice)


def _as_open_run(words: Sequence[str]) -> str:
    """Return the typed command with `--invite` in place of `--hosts` and `--trusted-network`."""
    end = words.index("--") if "--" in words else len(words)
    own: list[str] = []
    remaining = iter(words[:end])
    for word in remaining:
        if word == "--hosts":
            next(remaining, None)  # Its value
        elif word.partition("=")[0] not in ("--hosts", "--trusted-network"):
            own.append(word)
    if not any(word.startswith("--invite") for word in own):
        own.append("--invite")
    return shlex.join(["trainingkit", *own, *words[end:]])


def run_launcher(launcher: Callable[[Conclude], int]) -> int:
    """Call `launcher` with the callback that prints how the run has ended, and return the exit code."""
    from trainingkit.cli.train_output import conclude, conclude_interrupted
    from trainingkit.launch.workers.supervisor import RunInterrupted

    def report_and_conclude(run: RunFolder, verdict: Verdict) -> int:
        console.report_result(folder=str(run.root), message=verdict.message, advised=verdict.advised)
        return conclude(run, verdict)

    if notice := untested_notice({package: installed_version(package) for package in NEWEST_TESTED}):
        print_line(f"Note: {notice}")
    try:
        return launcher(report_and_conclude)
    except RunInterrupted as interrupt:
        return conclude_interrupted(interrupt)
