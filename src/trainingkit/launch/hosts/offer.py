"""The recipe and inputs that the first host offers, and how `join` adapts them to its own host.

A received recipe is not trusted. It cannot choose where this host writes. Without permission, it cannot run code, or
read a bucket or this host's other files.
"""

from __future__ import annotations

import contextlib
import json
import tomllib
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.cluster.channel import printable
from trainingkit.cluster.network import Address
from trainingkit.config.changed_settings import LOCKED, find_resume_rule
from trainingkit.config.local_settings import (
    as_overrides,
    find_moved,
    flatten,
    input_exists,
    input_paths,
    input_urls,
    setting_of,
    with_inputs_at,
)
from trainingkit.config.recipe import Recipe, resolve_recipe, resolved_text
from trainingkit.config.saved import read_stored_recipe
from trainingkit.core import toml
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, RunFolderError
from trainingkit.core.files import short_path
from trainingkit.core.gate import Gate
from trainingkit.core.logging import print_detail, print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import check
from trainingkit.launch.checks import folder_taken, has_snapshots
from trainingkit.launch.hosts.host_record import ScriptLayout
from trainingkit.launch.hosts.invitations import InviteOptions
from trainingkit.launch.hosts.received_paths import may_read, refuse_other_paths
from trainingkit.launch.hosts.received_urls import foreign_urls, refuse_urls, require_own_data
from trainingkit.launch.hosts.rules import RunRules
from trainingkit.launch.hosts.software import digest_source, find_releases
from trainingkit.launch.phases.tokenizer import unpack_tokenizer
from trainingkit.launch.sharing.shared_data import (
    DATA_SETTINGS,
    MODEL_SETTINGS,
    DataServer,
    Download,
    SharedData,
    cached_model_inputs,
    data_inputs,
    files_to_share,
    is_downloaded,
    model_inputs,
    model_urls,
)
from trainingkit.trainer.session.agreement import inputs_fingerprint, settings_fingerprint

_NEVER_SHARED = ("workers", "gpus_per_worker", "trackers")
_KEPT_ON_RESUME = (
    "run.threads",
    "run.device",
    "data.cache_size",
    "batch.threads",
    "batch.depth",
    "memory.budget",
    "snapshot.keep",
    "snapshot.staging",
)
_CODE_KEYS = ("ref", "trust_remote_code")
_PATH_OPTIONS = {
    "data.path": "--data ",
    "data.extra_paths": "--data FIRST_PATH --data ",
    "data.sources": "one option for each source: --data WEIGHT:",
    "data.validation_path": "--validation-data ",
    "model.path": "--model ",
}


@dataclass(frozen=True)
class ScriptOffer:
    """The script of `train SCRIPT`, as joining hosts learn it.

    Args:
        command: The script's name and its arguments.
        settings: The values of `--set`, by dotted key.
        digests: The SHA-256 of each file or folder that is sent, by name (see `sent_files`).
        packages: The packages that the script cannot run without. The values are empty.
        releases: The versions of the distributions that it may use (see `software`).
        hash_seed: The PYTHONHASHSEED of all workers.
        variables: The environment variables of `--env`.
    """

    command: list[str]
    settings: dict[str, Any]
    digests: dict[str, str]
    packages: dict[str, str]
    hash_seed: int = 0
    variables: dict[str, str] = field(default_factory=dict)
    layout: ScriptLayout = field(default_factory=ScriptLayout)
    releases: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Offer:
    """The description of a run, including its recipe, that the first host sends to each joining host.

    Args:
        recipe: The resolved recipe, with the first host's absolute paths.
        run_name: The name of the run folder, without its location.
        launch_id: Identifies this launch, or in an open run, the run.
        resuming: Whether existing snapshots are continued instead of refused.
        members: If the run is already training, the addresses of its workers.
        command: The command of the first host. The offer of "launch" has no recipe.
        data: Where an invited host can download the data and the model, if the run shares them.
        seen_as: In a running job's offer, the address from which the joining host's connection has arrived.
        fingerprint, status_port: In an open run, what must be equal on all hosts, and this host's status port.
        split_snapshots: The times of the snapshots of which a joining host must bring a part, if it must.
        worker_counts: While a run waits for a lost stage, the numbers of workers that a joining host may have.
        script: Replaces the recipe under `train SCRIPT`, and under `launch --hosts N --invite`.
        refusal: Why a running job admits no host, or "".
        tokenizer: The tokenizer that a phase has inherited, from `pack_tokenizer`.
        digests: Those of the recipe's local inputs, from `input_digests`.
        releases, source: The first host's versions of the packages that recipes use, and of TrainingKit's source.
    """

    recipe: dict[str, Any]
    run_name: str
    launch_id: str
    resuming: bool
    rules: RunRules = field(default_factory=RunRules)
    members: list[Address] = field(default_factory=list)
    command: str = "train"
    data: SharedData | None = None
    seen_as: str = ""
    fingerprint: dict[str, Any] = field(default_factory=dict)
    status_port: int = 0
    split_snapshots: list[float] = field(default_factory=list)
    worker_counts: list[int] = field(default_factory=list)
    script: ScriptOffer | None = None
    refusal: str = ""
    tokenizer: str = ""
    digests: dict[str, str] = field(default_factory=dict)
    releases: dict[str, str] = field(default_factory=find_releases)
    source: str = field(default_factory=digest_source)

    @property
    def is_training(self) -> bool:
        """Whether the run has begun without the host that receives this offer, which then waits in no lobby."""
        return self.rules.is_open or bool(self.members)


def shared_table(recipe: Recipe) -> dict[str, Any]:
    """Return the recipe to send to other hosts. Local settings are omitted, as tracker URIs may contain passwords."""
    return {key: value for key, value in tomllib.loads(resolved_text(recipe)).items() if key not in _NEVER_SHARED}


def local_run_folder(offer: Offer, folder: Path | None) -> RunFolder:
    """Return `folder`, or by default runs/NAME. Raise an error if a new run would overwrite snapshots there."""
    name = offer.run_name
    if folder is None and (not name or name.startswith(".") or "/" in name or not name.isprintable()):
        raise ConfigError(
            "The run's name cannot be used as a folder name.",
            field="--folder",
            found=repr(name),
            next_step="Choose the run folder with --folder PATH.",
        )
    run = RunFolder((folder or Path("runs", name)).absolute())
    if has_snapshots(run) and not offer.resuming:
        raise folder_taken(run, option="--folder")
    return run


def local_recipe(
    offer: Offer,
    run: RunFolder,
    overrides: Sequence[str],
    *,
    allow_code: bool,
    is_trusted: bool = False,
    download: Download | None = None,
) -> Recipe:
    """Adapt the offered recipe to this host. A resumed run keeps this host's paths, resources and trackers.

    Args:
        is_trusted: Whether to read URLs and files that this host's user has not named.
        download: Called for the inputs that this host lacks, if the offer shares them.

    Raises:
        ConfigError: If the recipe names code, a URL or a file that is not allowed, or an input is missing on this host.
        RunFolderError: If `run` holds a different run.
    """
    if not allow_code:
        _refuse_code(offer.recipe)
    if offer.tokenizer:
        unpack_tokenizer(offer.tokenizer)
    resumed = has_snapshots(run) and run.recipe.is_file()
    stored = read_stored_recipe(run) if resumed else {}
    table = {key: value for key, value in offer.recipe.items() if key not in _NEVER_SHARED}
    table |= {key: stored[key] for key in _NEVER_SHARED if key in stored}
    local = {key: value for key, value in flatten(stored).items() if key in _KEPT_ON_RESUME}
    explicit = flatten(toml.apply_overrides({}, overrides))
    previous = input_paths(stored)
    table = without_replaced_data(table, explicit)
    per_host = bool(flatten(table).get("data.per_host"))
    located, missing = locate_inputs(table, explicit, previous, None if is_trusted else offer.digests)
    if download is not None:
        missing |= shared_model_urls(offer, explicit)
    kept = _kept_remote_inputs(table, explicit, stored)
    missing = {key: path for key, path in missing.items() if key not in kept}
    for key, path in missing.items():
        if download is None or offer.data is None or key not in offer.data.keys:
            raise _missing_input(setting_of(key), path, can_share=not per_host)
    if missing and download is not None and offer.data is not None:
        located |= download(offer.data.address, list(missing))
    local |= with_inputs_at(table, located | kept)
    for section in ("model", "data"):
        key = f"{section}.path"
        if key in previous and key not in local and input_exists(previous[key]):
            local[key] = str(previous[key])  # a local copy that replaced a Hub name
        if (explicit | local).get(key, flatten(table).get(key)) != flatten(table).get(key):
            table[section] = {name: value for name, value in table.get(section, {}).items() if name != "revision"}
    table = toml.apply_overrides(
        table, [*as_overrides(local), *overrides, *as_overrides({"run.folder": str(run.root)})]
    )
    urls = foreign_urls(table, explicit, input_urls(stored))
    if per_host:
        require_own_data(urls)
    if not is_trusted:
        refuse_urls(urls, table)
        allowed = {str(path) for path in (*located.values(), *previous.values())}
        refuse_other_paths(check(Recipe, table, options=True).model_dump(mode="json"), explicit, allowed)
    recipe = resolve_recipe(check(Recipe, table, options=True))
    if resumed:
        _check_same_run(check(Recipe, stored), recipe, run)
    return recipe


def without_replaced_data(table: Mapping[str, Any], explicit: Container[str]) -> dict[str, Any]:
    """Return a recipe without its further paths and sources if `--data` is given, which names all of a host's data."""
    if "data.path" not in explicit:
        return dict(table)
    data = {key: value for key, value in table.get("data", {}).items() if key not in ("extra_paths", "sources")}
    return {**table, "data": data}


def shared_model_urls(offer: Offer, explicit: Container[str]) -> dict[str, Path]:
    """Return the URLs of `model_urls` whose files this host downloads from the run, and not from their bucket."""
    shared = offer.data.keys if offer.data else ()
    return {key: Path(url) for key, url in model_urls(offer.recipe).items() if key in shared and key not in explicit}


def _kept_remote_inputs(
    table: Mapping[str, Any], explicit: Container[str], stored: Mapping[str, Any]
) -> dict[str, Path | str]:
    """Return this host's earlier URLs, and its earlier local copies of the inputs that the recipe has at a URL."""
    offered_urls = input_urls(table)
    offered = {*offered_urls, *input_paths(table)}
    copies = {key: path for key, path in input_paths(stored).items() if key in offered_urls and input_exists(path)}
    earlier = copies | input_urls(stored)
    return {key: place for key, place in earlier.items() if key in offered and setting_of(key) not in explicit}


def locate_inputs(
    table: Mapping[str, Any], explicit: Container[str], previous: Mapping[str, Path], digests: Mapping[str, str] | None
) -> tuple[dict[str, Path], dict[str, Path]]:
    """Return the paths of a recipe's inputs that this host has, and the first host's paths of those that it lacks.

    Args:
        explicit: The settings that the user has given, which are omitted.
        previous: The paths that this host has used before.
        digests: Those of the offer, or None if the first host may choose any path.
    """
    per_host = bool(flatten(table).get("data.per_host"))
    inputs = {key: path for key, path in input_paths(table).items() if setting_of(key) not in explicit}
    found = {
        key: _locate_input(key, path, previous.get(key), digests, per_host=per_host) for key, path in inputs.items()
    }
    located = {key: path for key, path in found.items() if path is not None}
    return located, {key: path for key, path in inputs.items() if key not in located}


def named_code(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a recipe that make it run Python code."""
    return {key: value for key, value in flatten(table).items() if key.rpartition(".")[2] in _CODE_KEYS and value}


def _refuse_code(table: Mapping[str, Any]) -> None:
    if code := named_code(table):
        raise ConfigError(
            "The received recipe would run Python code on this host.",
            field=repr(next(iter(code))),
            found=", ".join(map(repr, code.values())),
            next_step="If you trust the first host and this code, join again with --allow-code.",
        )


def _locate_input(
    key: str, path: Path, previous: Path | None, digests: Mapping[str, str] | None, *, per_host: bool
) -> Path | None:
    """Look for an input file at its previous path on this host, in the current folder, or at the first host's path."""
    if previous is not None and input_exists(previous):
        return previous
    # Per-host data is not compared with the first host's, so the first host must not choose it from the whole disk.
    at_same_path = not (per_host and key.startswith("data.")) and input_exists(path)
    for candidate in dict.fromkeys([find_moved(path, [Path.cwd()]), path if at_same_path else None]):
        if candidate is not None and (digests is None or may_read(key, candidate, digests.get(key))):
            return candidate
    return None


def _missing_input(key: str, path: Path, *, can_share: bool) -> ConfigError:
    advice = f"Copy it here and join again, or join with {_PATH_OPTIONS.get(key, f'--set {key}=')}PATH."
    if key in MODEL_SETTINGS or (can_share and key in DATA_SETTINGS):
        option = "--share-model" if key in MODEL_SETTINGS else "--share-data"
        advice += f" To download it instead, start the first host with --invite {option}."
    found = f"no copy in {Path.cwd()}"
    if (copy := find_moved(path, [Path.cwd()])) is not None:  # `may_read` has refused it.
        found = f"only {str(copy)!r}, which an invited host reads only if you name it"
    return ConfigError(
        f"Cannot find {path.name!r} on this host.",
        field=key,
        found=f"{found}; the first host reads {str(path)!r}",
        next_step=advice,
    )


def _check_same_run(stored: Recipe, offered: Recipe, run: RunFolder) -> None:
    before, after = settings_fingerprint(stored), settings_fingerprint(offered)
    for key in before | after:
        if find_resume_rule(key) in LOCKED and before.get(key) != after.get(key):
            raise RunFolderError(
                f"{run.root} holds a different run.",
                field=key,
                found=repr(before.get(key)),
                expected=f"{after.get(key)!r}, as in the run to resume",
                next_step="Join again with --folder PATH, naming this run's folder or a new one.",
            )


def host_fingerprint(recipe: Recipe, data: DataInfo) -> dict[str, Any]:
    """Return the settings and input digests that must be equal on all hosts, normalized by a JSON round trip."""
    return json.loads(json.dumps(settings_fingerprint(recipe) | inputs_fingerprint(recipe, data)))


def summarize_recipe(recipe: Recipe, run: RunFolder) -> str:
    """Describe in a few lines what this host is about to train, and name the file with all settings."""
    table = flatten(shared_table(recipe))

    def describe(section: str) -> str:
        if section == "model" and recipe.phase.run:
            return f"from step {recipe.phase.step} of an earlier run"
        if f"{section}.config" in table:
            return "new, from the configuration in the recipe"
        if table.get(f"{section}.sources"):
            return ", ".join(source["path"] for source in table[f"{section}.sources"])
        keys = ("path", "ref", "kind")
        return str(next((table[f"{section}.{key}"] for key in keys if table.get(f"{section}.{key}")), "default"))

    model = describe("model")
    if recipe.lora.rank:
        model += f", with LoRA of rank {recipe.lora.rank}"
    epochs = recipe.run.epochs
    if epochs is None:
        length = f"{recipe.run.steps} steps"
    elif epochs == 1:
        length = "1 epoch"
    else:
        length = f"{epochs:g} epochs"
    training = f"{length}, {describe('optimizer')}"
    lr = table.get("optimizer.lr")
    if lr is not None:
        training += f" at a learning rate of {lr:g}"
    lines = {
        "model": model,
        "data": describe("data"),
        "training": training,
        "code": ", ".join(f"{key} = {value}" for key, value in named_code(table).items()),
        "folder": f"{short_path(run.root)}; its recipe.toml lists all settings once training starts",
    }
    return "\n".join(f"  {name + ':':<10}{text}" for name, text in lines.items() if text)


def name_recipe(recipe: Recipe, host_name: str) -> str:
    """Say in one sentence whose run this host joins, and name any code that it runs."""
    table = flatten(shared_table(recipe))
    model = Path(str(table.get("model.path") or "a new model")).name
    data = Path(str(table.get("data.path") or "its data")).name
    code = ", ".join(f"{key} = {value}" for key, value in named_code(table).items())
    return f"Helping {host_name} train {model} on {data}." + (f" This runs the code of {code}." if code else "")


def inputs_to_share(recipe: Recipe, invite: InviteOptions | None) -> dict[str, Path]:
    """Return the inputs that `--share-data` and `--share-model` select, and say what other hosts will lack."""
    Gate().require_text(repr(shared_table(recipe)), "the recipe")  # A trusted network gets the recipe too.
    if invite is None:
        return {}
    data = data_inputs(shared_table(recipe))
    model = model_inputs(shared_table(recipe))
    if invite.share_model:
        model |= cached_model_inputs(shared_table(recipe))
    if invite.share_data and not data:
        print_line("Note: --share-data has no effect, because the run has no local data files.")
    if invite.share_model and not model:
        print_line("Note: --share-model has no effect, because the run has no local model, adapter or tokenizer.")
    if model and not invite.share_model:
        names = ", ".join(dict.fromkeys(short_path(path) for path in model.values()))
        print_line(printable(f"Note: Each machine needs its own copy of {names}, unless you add --share-model."))
    inputs: dict[str, Path] = {}
    if invite.share_data:
        inputs |= data
    if invite.share_model:
        inputs |= model
    return inputs


def downloaded_inputs(recipe: Recipe) -> dict[str, Path]:
    """Return the data and model paths that this host downloaded from the run, which it may serve to other hosts."""
    table = shared_table(recipe)
    return {key: path for key, path in (data_inputs(table) | model_inputs(table)).items() if is_downloaded(path)}


def serve_inputs(
    inputs: dict[str, Path], ip: str, stack: contextlib.ExitStack, read: Container[Path] = ()
) -> SharedData | None:
    """Serve these inputs to invited hosts until `stack` closes.

    Args:
        read: The files that training reads (see `recording_reads`). No other file of a data folder is served.
    """
    if not inputs:
        return None
    server = DataServer(ip, inputs, list_files=partial(files_to_share, read))
    stack.callback(server.close)
    print_detail(f"Invited hosts can download {server.describe()} from this one.")
    return server.shared
